"""Writes jobs, starts their runs and opens models, for the commands and the Python functions."""
