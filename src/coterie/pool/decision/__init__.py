"""Decides which devices each job gets, from what the devices and the runs have measured."""
