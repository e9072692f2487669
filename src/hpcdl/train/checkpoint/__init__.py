"""What a run's checkpoints hold, and how it resumes from them."""
