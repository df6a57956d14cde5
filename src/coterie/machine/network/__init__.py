"""This machine's addresses and sockets."""
