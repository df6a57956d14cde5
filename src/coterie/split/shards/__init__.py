"""Builds and loads the part of a model that one agent holds, for training and for serving.

A shard runs the model's own forward pass and skips the other shards' blocks. `flow.py` traces a
tiny copy to find the valid cuts and what blocks read besides the hidden state. All of that travels
as one tensor with a row for each token.
"""
