"""The event log of a run, and the output of its processes.

The writer of a long log replaces it with a compacted copy, so readers need no index. Frequent
events are merged there, but the samples of every round remain.
"""
