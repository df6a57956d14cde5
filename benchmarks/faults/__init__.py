"""Benchmarks of recovery from failures."""
