"""Scripts that agents cannot share are refused before they train."""

import os
import sys

import pytest

from tests.support.ordered_scripts import MEMBERSHIP, PLAIN, STOP, Orders, block, offer_epoch, run
from tests.support.refusals import refusal

GROUP = "dist.init_process_group('nccl')"
SHARED = {"script_mode": "shared-batches"}


@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        (GROUP, {}, refusal("script/torchrun")),
        ("import os; os.environ['RANK']", {}, refusal("script/torchrun")),
        ("import os; os.getenv('RANK'); optimizer.step()", {}, refusal("script/torchrun")),
        (GROUP, {"strategy": "dylu(4)"}, refusal("real-ranks/strategy")),
        ("torch.multiprocessing.spawn(print)", {}, refusal("script/launcher")),
        ("from torch.distributed import fsdp\nfsdp.fully_shard(model)", {}, "train.py:6"),
        (
            "from torch.distributed import fsdp\nfsdp.FullyShardedDataParallel(model)",
            {},
            refusal("shared/sharding"),
        ),
    ],
)
def test_a_script_that_needs_real_ranks_is_refused(tmp_path, text, keys, message):
    orders = Orders()
    assert message in run(tmp_path, PLAIN + text, orders, num_agents=2, **SHARED, **keys)
    assert orders.sent[-1].kind == "job-refused"
    assert "WORLD_SIZE" not in os.environ


@pytest.mark.parametrize(
    "text",
    [
        "import runpy; runpy.run_module('installed', run_name='__main__')",
        "import installed; installed.optimizer.step(); installed.train()",
    ],
)
def test_an_installed_module_may_step_an_optimizer_before_it_joins(tmp_path, monkeypatch, text):
    module = """import coterie
def train():
    *_, shared, loader = coterie.join().prepare(model, optimizer, DataLoader(data[:8], 4))
    for x in loader: model(x).mean().backward(); shared.step()
if __name__ == "__main__": optimizer.step(); train()"""
    (site := tmp_path / "site").mkdir()
    (site / "installed.py").write_text(PLAIN + module)
    monkeypatch.syspath_prepend(site)
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    ending = run(tmp_path, text, orders, num_agents=2)
    sys.modules.pop("installed", None)
    assert ending == "the script ended"
