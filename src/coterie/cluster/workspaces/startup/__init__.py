"""The folder that a job has first on its import path, so that each Python process loads it."""
