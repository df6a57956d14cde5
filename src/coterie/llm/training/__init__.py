"""Computes a training step: packed micro-batches, attention, the loss and LoRA targets."""
