"""Builds tasks from jobs, and resolves their references to code."""
