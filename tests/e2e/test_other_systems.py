"""An agent joins with what every system has. The macOS and Windows jobs of CI run these too."""

from __future__ import annotations

import shlex
import sys
from typing import Any

import pytest

from coterie.runs.log.audit import audit
from tests.support.desk import TASK
from tests.support.other_desk import imitating_windows

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MAIN = "\nfrom coterie.cli import main\nmain()"
SCRIPT = """
import coterie, shop, torch

def announce(worker):
    open("worker-started", "wb").close()

if __name__ == "__main__":
    model, me = shop.net(), coterie.join()
    options = dict(num_workers=1, multiprocessing_context="spawn", worker_init_fn=announce)
    loader = torch.utils.data.DataLoader(shop.from_disk(ms_per_sample=5), 64, **options)
    model, sgd, loader = me.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for epoch in me.epochs(1):
        for inputs, targets in loader:
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            sgd.step()
            sgd.zero_grad()
"""


def train_with(
    desk: Any, up_arguments: list[Any], prelude: str, *join_options: Any, other: Any = None
) -> None:
    options = "--listen", "127.0.0.1:0", "--json", "--runs", desk.runs
    up = desk.start("up", *options, *up_arguments)
    join = shlex.split(next(line for line in up.stderr if "coterie join" in line))[1:]
    joined = desk.finish(
        (other or desk).python("-c", prelude + MAIN, *join, "--name=other", *join_options)
    )
    assert joined.code == 0, joined.err
    finished = desk.finish(up)
    assert finished.code == 0, finished.err
    assert any("other" in e["leases"] for e in desk.events() if e["kind"] == "committed")
    assert audit(desk.events()).is_exact


def test_an_agent_joins_with_the_files_and_the_console_of_windows(desk: Any) -> None:
    code, root = TASK + "# 数据\n", desk.folder / "my 数据"
    root.mkdir()
    (desk.folder / "shop.py").write_text(code, "utf-8", newline="\n")
    (root / "shop.py").write_text(code, "utf-8", newline="\r\n")
    other = imitating_windows(desk) if sys.platform == "linux" else desk
    train_with(
        desk, [desk.job(agents={"local": 1}, deterministic=True)], "", "--root", root, other=other
    )


def test_a_shipped_script_loads_data_in_workers_that_are_not_forked(desk: Any) -> None:
    (desk.folder / "small.py").write_text(SCRIPT)
    train_with(desk, ["--agents", 0, "--ship", "small.py"], "")
    assert (desk.folder / "worker-started").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="The stand-in needs a build without MPS.")
def test_an_agent_with_a_stand_in_for_mps_trains_beside_a_cpu(desk: Any, pytestconfig) -> None:
    prelude = (
        f"import sys; sys.path.append({str(pytestconfig.rootpath)!r})\n"
        "from tests.support.stand_in_gpu import stand_in_gpu\n"
        "gpu = stand_in_gpu('mps'); gpu.__enter__()"
    )
    train_with(desk, [desk.job(agents={"local": 1, "use_all": True})], prelude)
