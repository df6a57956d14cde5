"""Benchmarks of model serving."""
