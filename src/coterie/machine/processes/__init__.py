"""Starts, forks, watches, signals and ends processes."""
