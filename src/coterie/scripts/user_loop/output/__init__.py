"""Handles what a script prints and the weights that it saves."""
