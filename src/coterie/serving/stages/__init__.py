"""Serves a model that is too large for one device as a pipeline of stages."""
