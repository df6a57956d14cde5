"""Coordinates a run of stages, which trains a split model or does post-training."""
