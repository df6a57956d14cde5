"""Benchmarks of users' own scripts."""
