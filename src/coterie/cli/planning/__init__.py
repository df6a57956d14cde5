"""The commands that plan work on a described cluster."""
