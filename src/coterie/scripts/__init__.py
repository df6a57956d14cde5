"""Runs users' own training scripts, as real ranks or with shared batches."""
