"""Serves one address with several replica processes, on this machine and on others."""
