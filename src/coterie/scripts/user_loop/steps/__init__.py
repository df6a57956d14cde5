"""Follows a script's micro-batches, gradients, optimizers and schedulers through a step."""
