"""An unchanged script for a framework prints and saves what it would under plain Python."""

from importlib.util import find_spec

import pytest

from tests.laws import cells
from tests.laws.table import BY_NAME

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(("loop", "cell"), [*cells.parameters(has_library=True)])
def test_cell(check_cell, monkeypatch, loop, cell):
    if not find_spec(loop.library):
        pytest.skip("nox -s libraries installs it")
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    check_cell(loop, cell)


@pytest.mark.slow
@pytest.mark.parametrize("interval_s", [0.01, 3600], ids=["checkpoint", "start"])
def test_lightning_saves_the_plain_files_after_a_restart(check_cell, monkeypatch, interval_s):
    """The cell `killed` restarts only if `auto` has chosen local steps, but a lone agent must."""
    pytest.importorskip("lightning")
    options = ("--agents", 1, "--set", f"checkpoint_every_s={interval_s}")
    monkeypatch.setitem(cells.OPTIONS, "killed", options)
    check_cell(BY_NAME["lightning_module"], "killed")
