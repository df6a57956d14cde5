"""Exchanges the files that ranks on different machines have written, at each barrier."""
