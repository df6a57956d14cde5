"""Reads a user's dataset in worker processes, as long as that is observed to change nothing."""
