"""The commands of a standing pool."""
