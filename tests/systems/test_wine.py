"""The commands of the README work with Windows' own Python and wheels. Run `make test-wine`."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.long]


def test_the_other_system_is_windows(other):
    done = other.finish(other.python("-c", "import sys, coterie; print(sys.platform)"))
    assert done.out.split() == ["win32"], done.err
