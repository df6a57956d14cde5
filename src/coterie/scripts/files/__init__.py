"""Observes the files of a script on one agent, and exchanges them with the run's machine."""
