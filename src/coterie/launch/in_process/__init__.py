"""The trainers that need no other process."""
