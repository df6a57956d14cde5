"""Starts runs: `train()`, the choice of trainer, supervision and demos."""
