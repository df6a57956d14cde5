"""The run host, which starts, admits, supervises and restarts the workers of runs and servers.

A worker is an agent, a stage or a replica. Loads no torch.
"""
