"""Divides the model calls of a script whose loop sees whole batches on every agent."""
