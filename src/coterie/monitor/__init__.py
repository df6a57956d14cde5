"""Screens, reports, plots, trackers and the dashboard, which all work from a run's events."""
