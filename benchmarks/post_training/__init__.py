"""Benchmarks of language models that learn from rewards and teachers."""
