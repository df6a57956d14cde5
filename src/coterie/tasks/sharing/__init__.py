"""Sends samples from the machine that has the data to agents that lack it."""
