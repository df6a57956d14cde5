"""Fine-tuning of Hugging Face causal language models. The libraries are imported on first use."""
