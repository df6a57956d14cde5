"""Constrains responses to JSON schemas and to valid tool calls, with llguidance."""
