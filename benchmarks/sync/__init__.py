"""Benchmarks of synchronisation strategies, codecs and transports."""
