"""Reads, preprocesses and generates the inputs of trained models."""
