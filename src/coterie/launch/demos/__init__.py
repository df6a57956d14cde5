"""The jobs of `coterie demo`."""
