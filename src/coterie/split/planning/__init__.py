"""Decides how a model is split among agents, from its size and their memory, speeds and links."""
