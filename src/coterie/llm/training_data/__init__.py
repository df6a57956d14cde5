"""Reads conversations and texts for fine-tuning, and tokenizes them into training examples."""
