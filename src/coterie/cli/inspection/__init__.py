"""The commands that show and manage runs."""
