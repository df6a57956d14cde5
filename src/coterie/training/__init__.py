"""Trains one model with its optimizer and samples.

Work stays on the GPU. A round waits for the device only a few times, however many tensors the model
has. Checksums use integer sums, whose result does not depend on the kernel.
"""
