"""Coordinates a run: which agents take part, what they train on, and with which plan.

This package uses no torch, sockets, clocks or files, so its decisions take milliseconds in tests.
A "member" is an agent in the group that currently trains together.
"""
