"""The ASGI application that serves a model over HTTP, and the server that runs it.

It uses no web framework, because routing alone would cost more than a small model's forward pass.
"""
