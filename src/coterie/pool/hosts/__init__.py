"""Machines that the pool installs, starts and reaches through SSH."""
