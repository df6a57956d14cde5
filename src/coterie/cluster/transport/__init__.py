"""How messages and vectors travel between agents, the coordinator and the parameter server.

One port is enough, because clients ask the run's port for a service with SOCKS5. Updates to the
parameter server are numbered, so resending one is harmless.
"""
