"""Learning without labels: autoencoders, clustering and contrastive learning."""
