"""Runs the shards of a split model on several agents, and passes activations between them.

The coordinator sends commands, and stages send tensors. A sender keeps an output until it is
acknowledged, and otherwise returns it for the coordinator to relay, so agents need no open port.
The last stage also holds the embeddings, so tied weights stay one tensor and logits never travel.
"""
