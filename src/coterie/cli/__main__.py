"""Runs the command line as `python -m coterie.cli`, which is how engines start agents."""

from coterie.cli import main

main()
