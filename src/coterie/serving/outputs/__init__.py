"""Turns the outputs of trained models into predictions and scores."""
