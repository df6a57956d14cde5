"""Benchmarks. A regular package, or the one of this name that Opacus installs would hide it."""
