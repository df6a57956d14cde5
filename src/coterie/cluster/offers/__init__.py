"""Provides code, pretrained models and copies of the run to other machines."""
