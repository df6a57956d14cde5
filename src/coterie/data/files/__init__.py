"""Finds and opens data files, on disk, in archives or on the Hugging Face Hub."""
