"""Turns a conversation into a model's tokens, in the same way for training and serving.

A template's options are bound as defaults at the head of the tokenizer's template, so everything
that holds the tokenizer agrees, also after an export.
"""
