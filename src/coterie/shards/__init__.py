"""Builds and loads the part of a model that one agent holds, for training and for serving."""
