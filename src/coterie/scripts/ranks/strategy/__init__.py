"""Applies a strategy to the DDP model of a script with real ranks."""
