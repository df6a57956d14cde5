"""Inspects a language model, predicts its size, and loads its weights."""
