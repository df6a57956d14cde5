"""Sends runs to experiment trackers: TensorBoard, MLflow, Trackio, Weights & Biases."""
