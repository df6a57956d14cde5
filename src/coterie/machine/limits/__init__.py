"""Reads and limits the cores, memory and open files that a process may use."""
