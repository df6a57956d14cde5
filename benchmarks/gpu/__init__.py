"""Benchmarks on the emulated GPU, whose times are modelled and not measured."""
