"""Benchmarks of federated learning and privacy."""
