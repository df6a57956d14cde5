"""Parses the responses of chat models into reasoning, text and tool calls."""
