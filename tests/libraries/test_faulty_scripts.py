"""One agent of a script computes wrong gradients. It is named, and the saved model is good."""

from __future__ import annotations

import pytest
from safetensors.torch import load_file

from tests.libraries.forked_runs import Runs

pytest.importorskip("accelerate", reason="nox -s libraries installs it")
pytestmark = [pytest.mark.processes, pytest.mark.slow]
TIMED = "chain(Timed(2, batch=12, scaled=True), Reduce(), Outer(1.0))"


@pytest.mark.parametrize(
    ("loop", "strategy", "in_main", "factor"),
    [
        ("trainer", "all-reduce", True, 1e6),
        ("trainer", TIMED, False, 100),
        ("accelerate", "all-reduce-int8", False, 100),
        ("accelerate", TIMED, True, 1e6),
        ("torch", "all-reduce", False, 100),
        ("torch", "local-sgd(4)", True, 100),
    ],
    ids=["trainer", "trainer-timed", "accelerate", "accelerate-timed", "torch", "torch-local"],
)
def test_a_faulty_agent_is_named_and_does_no_harm(desk, loop, strategy, in_main, factor):
    runs = Runs(desk)
    options = {"loop": loop, "in_main": in_main, "factor": factor}
    flags = f"--strategy={strategy}", "--set=loss_reduction=mean"
    script = "faulty_loop.py" if loop == "torch" else "faulty.py"
    finished = runs.together(script, options, *flags)
    assert finished.code == 0, finished.err
    events = runs.events()
    pid = int((desk.folder / "faulty").resolve().name.split()[1])
    faulty = {each["member"] for each in events if each.get("pid") == pid}
    assert {each["member"] for each in events if each["kind"] in ("offence", "trust")} == faulty
    weights = load_file(runs.shared / "model.safetensors")
    assert weights["weight"][0].tolist() == pytest.approx([1.0] * 4, abs=0.1)
