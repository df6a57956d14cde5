"""Coterie's benchmarks. Run them as modules from the root of the repository.

This is a regular package, because Opacus installs one of the same name that would hide it.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
