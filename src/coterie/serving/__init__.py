"""Loads, exports and serves trained models."""
