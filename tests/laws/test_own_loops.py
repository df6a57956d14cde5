"""A loop with `me.prepare` prints and saves what it would under plain Python."""

import pytest

from tests.laws import cells

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(("loop", "cell"), [*cells.parameters(has_library=False)])
def test_cell(check_cell, loop, cell):
    check_cell(loop, cell)
