"""Gives the ranks of several machines one folder at each barrier."""
