"""Converts what earlier releases stored into the current format.

This is the only package that knows a former name or format. A reader passes what it has read
through one function of this package, so all other code sees only the current format. Run folders
before format 5 state no version, so every step is repeatable and leaves current data unchanged.
"""
