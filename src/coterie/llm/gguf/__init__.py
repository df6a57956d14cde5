"""Converts GGUF files into model folders whose weights stay quantized.

The mapping of transformers is not used, because it expands the weights, and because it ignores
what it does not know, such as Llama 3's RoPE factors. Here every tensor and setting must be used.

A file is converted once into the cache, so splits, replicas and exports need no second loader.

Where llama.cpp departs from the original model, as for Phi-3's sliding window, LongRoPE and
gpt-oss, the converted model follows the original.
"""
