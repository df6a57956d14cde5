"""The CPU's kernels for generation, which llvmlite compiles for this processor when a model loads.

That library has wheels for all common platforms, so users need no compiler. ONNX Runtime has no
fast product for 16-bit weights on x86, and its integer products gain little from a small batch.

Rounding activations magnifies differences in the last bit. Each output is therefore summed in one
fixed order, which depends neither on the other rows of a batch nor on the number of threads.
"""
