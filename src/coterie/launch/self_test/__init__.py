"""`coterie doctor --self-test`, which checks this machine's accelerator against its CPU."""
