"""Turns a conversation into a model's tokens, in the same way for training and serving."""
