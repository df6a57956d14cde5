"""Finds, opens, locks and copies the folders of runs."""
