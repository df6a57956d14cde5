"""The commands that write jobs and start training."""
