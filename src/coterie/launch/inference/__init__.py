"""Opens a trained model in this process or on agents, for commands and Python functions."""
