"""Curves of runs as pictures and tables, and live in a notebook."""
