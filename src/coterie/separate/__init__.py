"""Trains separate tasks on several agents, which exchange knowledge instead of weights."""
