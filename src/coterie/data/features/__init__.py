"""Infers the types of a table's columns, splits its rows, and encodes them for a model."""
