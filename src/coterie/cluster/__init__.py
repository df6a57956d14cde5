"""Connects the machines of a run or a server, whatever they compute."""
