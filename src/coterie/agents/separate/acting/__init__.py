"""Learners of separate tasks that act in environments, and what each kind can share."""
