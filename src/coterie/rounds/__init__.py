"""Trains a whole model on several agents, which exchange their updates in rounds.

`coordinator` decides who trains on which samples, and `agents` carries that out. Separate tasks and
scripts build on both. Nothing is imported here, so that the coordinator starts without torch.
"""
