"""Benchmarks of the dashboard and of deployment checks."""
