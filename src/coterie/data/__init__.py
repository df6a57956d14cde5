"""Reads tables, images and arrays from files, in the same way for every command."""
