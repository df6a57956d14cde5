"""The commands for containers, Kubernetes and Slurm."""
