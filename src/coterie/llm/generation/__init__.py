"""Generates text with causal language models, for many requests at once.

On a CPU, the continuous batching of transformers is slower, and it can only drive a whole model.
Each sequence has one contiguous KV cache, because gathering pages would copy the cache for every
token. The packed runner replaces the attention function. The lockstep runner calls the model once
for each sequence, and joins the calls of modules that treat each token by itself. Top-p uses
integer sums on a GPU, whose result does not depend on the kernel.

PEFT loads each adapter, but the engine keeps only its two matrices for each layer. PEFT's active
adapter is a state of the whole model, and its layers cannot be joined with packed 16-bit weights.
"""
