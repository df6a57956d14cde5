"""A script's mode follows from what it does, and not from its source text."""

import os

import pytest

from coterie.scripts.adapters.script_sources import may_call_join
from tests.support.ordered_scripts import (
    MEMBERSHIP,
    PLAIN,
    STOP,
    Orders,
    Relaunched,
    block,
    offer_epoch,
    run,
)

HEAD = "import os; " + PLAIN
SHARD = "import torch.distributed.fsdp as f\ntry: f.fully_shard(model)\nexcept Exception: pass"


@pytest.mark.parametrize(
    ("earlier", "text", "launcher", "words"),
    [
        ("unknown", "os.environ['RANK']", "maybe-torchrun", "reads RANK at train.py:5"),
        ("unknown", "os.getenv('LOCAL_' + 'RANK', 0)", "maybe-torchrun", "reads LOCAL_RANK"),
        ("unknown", "'WORLD_SIZE' in os.environ", "maybe-torchrun", "reads WORLD_SIZE"),
        ("unknown", "dist.is_torchelastic_launched()", "maybe-torchrun", "train.py:5"),
        ("unknown", "getattr(dist, 'init_process_group')()", "torchrun", "a process group"),
        ("unknown", SHARD, "torchrun", "fully_shard"),
        ("python", "os.environ['RANK']", "torchrun", "needs the variable RANK"),
        ("python", "os.getenv('RANK'); optimizer.step()", "torchrun", "trains alone"),
    ],
)
def test_a_script_starts_again_as_it_expects(tmp_path, earlier, text, launcher, words):
    environ_type = type(os.environ)
    with pytest.raises(Relaunched) as raised:
        run(tmp_path, HEAD + text, Orders(), launcher=earlier)
    (request,) = raised.value.args
    assert (request.earlier, request.launcher) == (earlier, launcher)
    assert words in request.reason
    assert type(os.environ) is environ_type


def test_a_strategy_leaves_a_script_for_torchrun_its_real_ranks(tmp_path):
    with pytest.raises(Relaunched):
        run(tmp_path, HEAD + "dist.init_process_group()", Orders(), strategy="local-sgd(4)")


def test_code_that_never_runs_has_no_effect(tmp_path):
    text = "if False: dist.init_process_group(); dist.all_gather(os.environ['RANK'])\n"
    reason = run(tmp_path, HEAD + text + "optimizer.step()", Orders())
    assert "SGD.step() at train.py:6 without having joined" in reason


def test_a_mode_that_the_user_has_chosen_stays(tmp_path):
    text = "from torch.distributed.fsdp import fully_shard; fully_shard(model)"
    reason = run(tmp_path, HEAD + text, Orders(), script_mode="shared-batches")
    assert "--script-mode real-ranks" in reason


def test_after_the_first_step_the_run_stops_and_names_the_option(tmp_path):
    text = """import coterie
*_, optimizer, loader = coterie.join().prepare(model, optimizer, DataLoader(data[:8], 4))
for x in loader:
    model(x).mean().backward(); optimizer.step()
    raise coterie.scripts.adapters.patching.RealRanksNeeded("It trains twice.")"""
    reason = run(tmp_path, HEAD + text, Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP))
    assert reason.startswith("It trains twice.")
    assert "--script-mode real-ranks" in reason


@pytest.mark.parametrize(("call", "expected"), [("a()", True), ("b()", False)])
def test_only_the_helpers_that_a_script_uses_can_join(tmp_path, call, expected):
    (tmp_path / "helpers.py").write_text("from coterie import join\ndef a(): join()\ndef b(): pass")
    (tmp_path / "train.py").write_text(f"from helpers import a, b\n{call}")
    assert may_call_join(tmp_path / "train.py") is expected
