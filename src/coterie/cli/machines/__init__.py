"""The commands and options that check machines and connect them to a run."""
