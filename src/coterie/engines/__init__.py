"""Engines decide where agents run: in local processes, on a Ray cluster or in a simulation."""
