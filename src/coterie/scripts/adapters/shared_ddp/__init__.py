"""Runs a DDP script with shared batches, for the strategies and stored runs that need that.

This package is frozen: fix its bugs, but support further kinds of scripts through real ranks.
"""
