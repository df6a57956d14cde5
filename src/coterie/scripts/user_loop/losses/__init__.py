"""Finds out whether a script's loss may be computed in parts, and how the parts are scaled."""
