"""Multi-task learning with a shared trunk and one head per task."""
