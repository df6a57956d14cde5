"""Trains a model whose shards are on different agents."""
