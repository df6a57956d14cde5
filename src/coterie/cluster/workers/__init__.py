"""Runs the commands of a coordinator or a server on stages and replicas, and passes on outputs.

A sender keeps an output until it is acknowledged, and otherwise returns it for the coordinator to
relay, so agents need no open port.
"""
