"""Provides sequence packing, attention, the loss and LoRA for training language models."""
