"""Benchmarks on links with latency, and under the faults of ordinary networks."""
