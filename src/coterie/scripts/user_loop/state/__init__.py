"""Finds, saves and restores the variables of a script that have to survive a failure."""
