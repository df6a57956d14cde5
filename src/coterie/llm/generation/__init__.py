"""Generates text with causal language models, for many requests at once."""
