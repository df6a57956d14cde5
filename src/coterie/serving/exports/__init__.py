"""Exports trained models to files that open without Coterie."""
