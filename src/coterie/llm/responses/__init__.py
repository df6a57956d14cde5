"""Parses the responses of chat models into reasoning, text and tool calls.

The formats of thoughts and tool calls are found by rendering made-up responses. A response is
parsed once into events, and each HTTP API is a translation of those events.
"""
