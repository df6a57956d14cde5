"""The datasets and batches that tasks share."""
