"""The agent's side of generating text with a split language model."""
