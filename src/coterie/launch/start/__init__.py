"""Starts a job's run: chooses its trainer, and supervises the coordinator's process."""
