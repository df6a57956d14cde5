"""Runs a script as real ranks, which are separate processes as under torchrun."""
