"""The table that compares runs in `coterie runs`, `coterie plot` and the dashboard."""
