"""The routes of the OpenAI API: chat completions, text completions and embeddings."""
