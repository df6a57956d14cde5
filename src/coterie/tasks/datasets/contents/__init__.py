"""Summarises all values and files of a dataset without reading each of its samples."""
