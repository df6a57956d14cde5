"""Sweeps, whose trials are ordinary jobs that differ in a few settings.

All trials enter the queue together. Those of a search get their settings only when their turn
comes, so the queue and the trials' event logs are the whole state of a sweep.
"""
