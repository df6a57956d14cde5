"""Federated learning with untrusted guests who keep their data, for both server and guest."""
