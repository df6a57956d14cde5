"""Observes the training of a real rank, saves its state, and restores it after a restart."""
