"""The set-up that all connections to a run share.

A `Dialer` keeps one socket connected, and the process's `Locator` searches for the run by its key.
Linux reads silence from the kernel's view of a TCP connection. Other systems rely on ZeroMQ's
pings. Receive queues are unbounded, because libzmq can abort when it pings with a full queue. The
port forwarder bounds unread bytes instead.
"""
