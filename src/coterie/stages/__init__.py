"""Runs the shards of a split model on several agents, and passes activations between them."""
