"""Compares the model of several hosts with that of one, on tasks with untuned settings."""
