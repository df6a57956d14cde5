"""Imports the modules on its command line, to check that a job's new environment works."""

import importlib
import sys

if __name__ == "__main__":
    for name in sys.argv[1:]:
        importlib.import_module(name)
