"""The ways in which `serve` runs a model, and the parts that they share."""
