"""The losses of post-training, each a function of the log-probabilities of response tokens.

A loss returns a sum over one micro-batch. The learner divides it by the step's number of pairs or
response tokens. Shape suffixes: L response tokens, K candidates for each, P pairs, G responses.
"""
