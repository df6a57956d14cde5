"""Time series in tables: their calendar, and the samples of a forecast."""
