"""Merges adapters, and writes folders that `from_pretrained` can open."""
