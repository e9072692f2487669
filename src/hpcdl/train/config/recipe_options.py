"""The class of a recipe's default number of epochs. Stored pickles name it by this path."""


class _Default(int):
    """A default value, which can be told apart from the same number given by the user."""
