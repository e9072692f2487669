"""Predict data-parallel training on many devices. Needs neither MPI nor torch."""
