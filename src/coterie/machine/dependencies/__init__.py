"""Imports, inspects and patches other libraries."""
