"""Splits a model that is too large for one device into shards, which form a pipeline of stages.

`planning` chooses the cuts, and `shards` builds each part. `training`, `post_training` and
`generation` compute with the stages, and `run` is the loop of a training run.

The last stage also holds the embeddings, so tied weights stay one tensor and logits never travel.
"""
