"""Speculative decoding, which drafts tokens cheaply and verifies several in one forward pass."""
