"""The optimiser and the learning rate scheduler that a recipe or a task asks for."""
