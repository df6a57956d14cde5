"""Constrains responses to JSON schemas and to valid tool calls, with llguidance.

A grammar's state stays in the engine. The last stage gets only a mask, and replaying a response's
tokens restores the state after a failure.
"""
