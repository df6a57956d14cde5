"""Benchmarks of the planner's decisions."""
