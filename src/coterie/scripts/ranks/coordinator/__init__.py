"""Coordinates a script that runs as real ranks. Loads no torch."""
