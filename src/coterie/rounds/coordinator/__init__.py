"""Coordinates a run: which agents take part, what they train on, and with which plan.

This package uses no torch, sockets, clocks or files, so its decisions take milliseconds in tests.
A "member" is an agent in the group that currently trains together.

Agents are suspected early and evicted late. Continuing without a silent agent is cheap, because it
can return without a restart. Non-finite updates get a weight of zero, because ending the run would
punish all agents for one bad sample, and replacing NaN with zero would hide the problem.

Lost messages are not replayed. Each heartbeat counts the agent's connections and names its current
address. When either changes, the agent is treated like one that was silent, so one recovery covers
both cases.
"""
