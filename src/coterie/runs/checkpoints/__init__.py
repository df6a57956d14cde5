"""Writes and reads the checkpoints and best weights of a run."""
