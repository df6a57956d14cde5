"""Connects the `torch.distributed` groups of real ranks."""
