"""Requests for bytes, such as samples and files, through the port of a run. Loads no torch.

These requests have their own connection, so heartbeats never wait behind them. A request for a file
names the hash of a block and never a path, so it can reach only what `RunOffer` lists.
"""
