"""Batch inference: a finite job whose rows are identified by their positions."""
