"""Receives pretrained models and copies of the run. Loads no torch."""
