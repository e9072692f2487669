"""Evaluation on the test set: metrics, predictions, and the trial before the first step."""
