"""Multiplies integer matrices on the CPU with the kernels of ONNX Runtime.

That library has wheels for all common platforms, whereas the Python bindings of ggml need a
compiler. Each block has its own session and threads, because the runtime's shared pool would break
other sessions in the user's process. Rounding activations magnifies differences in the last bit, so
an odd number of tokens is padded, and each takes the same kernels in any batch.
"""
