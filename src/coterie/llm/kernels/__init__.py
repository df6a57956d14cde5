"""Multiplies integer matrices on the CPU with the kernels of ONNX Runtime."""
