"""Tasks that fine-tune a Hugging Face model with its own loss and processors."""
