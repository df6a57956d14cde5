"""Serves one address with several replica processes, on this machine and on others.

Replicas connect outwards to the front server, so they work behind firewalls.
"""
