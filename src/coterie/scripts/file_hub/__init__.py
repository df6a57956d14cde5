"""Keeps the files that a script writes on any machine, on the run's machine. Loads no torch."""
