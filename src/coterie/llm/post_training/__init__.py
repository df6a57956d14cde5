"""The data of post-training: preference pairs, prompts, responses with tools, and rewards."""
