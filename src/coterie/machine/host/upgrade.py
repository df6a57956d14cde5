"""Notices that another version of Coterie was installed under a running process."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import suppress
from importlib import metadata
from typing import NoReturn

import coterie
from coterie.machine.processes.process_replacement import run_instead
from coterie.machine.processes.python_command import module_command


def is_replaced() -> bool:
    """Return whether a new process would have another version, or none during an installation."""
    with suppress(metadata.PackageNotFoundError, KeyError):
        found = metadata.distribution("coterie")
        text = found.read_text("METADATA") or found.read_text("PKG-INFO") or ""
        return f"\nVersion: {coterie.__version__}\n" not in text  # Parsing it takes milliseconds.
    return coterie.__version__ != "0+unknown"


def can_restart() -> bool:
    """Return whether the installed version starts."""
    command = module_command("coterie.cli", "--version")
    with suppress(OSError):
        result = subprocess.run(command, capture_output=True)
        return not result.returncode and b"unknown" not in result.stdout
    return False


def restart() -> NoReturn:
    """Run this command again with the installed version."""
    sys.stdout.flush()
    sys.exit(run_instead([sys.executable, *sys.orig_argv[1:]], os.environ))
