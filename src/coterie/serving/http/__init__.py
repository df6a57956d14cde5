"""The ASGI application that serves a model over HTTP, and the server that runs it."""
