"""Reads a model's samples and labelled datasets from arrays, tables, JSON and images."""
