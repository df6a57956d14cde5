"""The Python functions that do what a command does, with the same options and checks."""
