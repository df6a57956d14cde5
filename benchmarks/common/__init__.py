"""Tasks, launchers and reporting that several benchmarks share."""
