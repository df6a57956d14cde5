"""Standard streams, terminals and shells."""
