"""Benchmarks of knowledge transfer between tasks."""
