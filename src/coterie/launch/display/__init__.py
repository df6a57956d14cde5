"""Shows a run, and how to join it, for both the commands and the Python functions."""
