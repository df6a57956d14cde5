"""The event log of a run, and the output of its processes."""
