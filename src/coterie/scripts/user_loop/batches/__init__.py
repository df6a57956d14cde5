"""Supplies a script's loader with this agent's part of each batch."""
