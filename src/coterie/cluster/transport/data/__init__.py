"""Carries tensors between agents: collectives, relays, pipelines and calls.

Collectives run on our own links, because Gloo accepts any peer, encrypts only in special builds,
and uses different protocols on Linux and macOS. One ZeroMQ socket holds a link to each peer, and a
group is a named channel on these links. A broken connection ends its groups, and the link connects
again for the next one. The links use CURVE, which libzmq runs outside the interpreter lock. Python
needs that lock after each TLS record of 16 kB, so TLS would compete with the training thread.

Sums use no ring, which would send as many bytes as a reduce-scatter with an all-gather, in more
round trips.

Pipelines have their own schedule. With Gloo in PyTorch 2.13, `torch.distributed.pipelining`
mishandles an uneven last batch. It also sends pickles and needs the global process group.
"""
