"""Writes jobs for tables, images and language models from their data and a few options."""
