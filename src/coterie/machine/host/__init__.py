"""This machine as a whole: its identity, its installation, and when it may be used."""
