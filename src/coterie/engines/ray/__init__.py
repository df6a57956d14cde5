"""Places agents and replicas on a Ray cluster.

In training, Ray only places agents. It ends its processes on a node that has been silent for a few
seconds, whereas agents should survive that.
"""
