"""Benchmarks of training speed and memory."""
