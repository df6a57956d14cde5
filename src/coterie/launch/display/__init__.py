"""Displays a run's progress, and the invitation with which other machines join it."""
