"""Runs commands with the Python of another system, which a script in this folder sets up."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator

import pytest

from tests.support.desk import Desk
from tests.support.other_desk import OtherDesk


@pytest.fixture(scope="session")
def other_python() -> list[str]:
    """The command that starts the other system's Python."""
    if not (command := os.environ.get("OTHER_PYTHON")):
        pytest.skip("needs OTHER_PYTHON, which the scripts in tests/systems set")
    return shlex.split(command)


@pytest.fixture
def other(other_python: list[str], desk: Desk) -> Iterator[OtherDesk]:
    """The other system's view of the folder in which `desk` runs this system's commands."""
    other = OtherDesk(desk.folder, desk.begun, other_python)
    yield other
    other.clear()
