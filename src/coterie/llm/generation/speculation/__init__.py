"""Speculative decoding, which drafts tokens cheaply and verifies several in one forward pass.

A drafted token is accepted only if it would have been sampled. Sampling depends only on the seed
and the position, so drafts cannot change a response, and a failure can discard them.
"""
