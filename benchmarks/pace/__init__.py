"""The benchmark that runs whole commands on accelerators that sleep at the pace of GPUs."""
