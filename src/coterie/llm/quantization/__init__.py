"""Stores, reads and multiplies weights that have fewer bits than the model computes with."""
