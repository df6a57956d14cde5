"""Requests for bytes, such as samples and files, through the port of a run. Loads no torch."""
