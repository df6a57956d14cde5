"""Learners for separate reinforcement learning tasks, and the knowledge that each can share."""
