"""Evaluates language models by their objectives, and compares them on the same records."""
