"""The input pipeline, which reads the batches of every built-in task ahead of their steps."""
