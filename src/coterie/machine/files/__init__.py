"""Writes, reads, maps and locks files."""
