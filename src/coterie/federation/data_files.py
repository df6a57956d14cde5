"""The documented import path of `read_table`, which job files of federations name."""

from coterie.data.samples.datasets import read_table

__all__ = ["read_table"]
