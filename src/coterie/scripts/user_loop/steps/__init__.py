"""Intercepts the backward passes, optimizer steps and scheduler steps of a user's script."""
