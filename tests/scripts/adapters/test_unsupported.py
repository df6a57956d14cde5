"""Scripts that agents cannot share are refused before they train."""

import os
import sys

import pytest

from coterie.scripts.user_loop.group_agent import GroupAgent
from tests.support.ordered_scripts import MEMBERSHIP, PLAIN, STOP, Orders, block, offer_epoch, run
from tests.support.refusals import refusal

DDP = "dist.init_process_group('nccl'); model = torch.nn.parallel.DistributedDataParallel(model)\n"
SHARED_DDP = {"launcher": "torchrun", "script_mode": "shared-batches"}
LEFT_OVER = """for i, x in enumerate(DataLoader(data, 2, sampler=DistributedSampler(data))):
    if i % 2: optimizer.step()"""


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (DDP + "for x in DataLoader(data): optimizer.step()", "and a DistributedSampler"),
        (DDP + "dist.all_gather([], data)", "`all_gather` at train.py:6"),
        (DDP + "getattr(dist, 'send')(data, 1)", "`send` at train.py:6"),
        (DDP + "dist.broadcast(data, src=1)", "`broadcast` at train.py:6"),
        (DDP + "torch.multiprocessing.spawn(print)", refusal("script/launcher")),
        (DDP + "dist.new_group([0])", refusal("shared/collective")),
        (DDP + "model.register_comm_hook(None, print)", refusal("shared/hook")),
        (
            DDP + "iter(DataLoader(data, batch_sampler=DistributedSampler(data)))",
            refusal("shared/batch-sampler"),
        ),
        (DDP + LEFT_OVER, "after the last batch of an epoch"),
        ("dist.init_process_group('gloo', rank=0, world_size=8)", refusal("shared/world")),
        (
            "from torch.distributed.fsdp import fully_shard\nfully_shard(model)",
            refusal("shared/sharding"),
        ),
        ("from torch.distributed import fsdp\nfsdp.FullyShardedDataParallel(model)", "train.py:6"),
    ],
)
def test_the_refusal_names_the_script_s_own_code(tmp_path, text, message):
    orders = Orders()
    assert message in run(tmp_path, PLAIN + text, orders, num_agents=2, **SHARED_DDP)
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


def test_own_reductions_and_a_loss_with_class_weights_are_reported(tmp_path):
    text = """sampler = DistributedSampler(data[:8]); sampler.set_epoch(0)
criterion = torch.nn.CrossEntropyLoss(torch.tensor([2.0]))
for x in DataLoader(data[:8], 2, sampler=sampler):
    (criterion(model(x), torch.zeros(len(x)).long()) + model(x).mean()).backward()
    optimizer.step()"""
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    assert (
        run(tmp_path, PLAIN + DDP + text, orders, num_agents=2, **SHARED_DDP) == "the script ended"
    )
    assert "reduces itself" in str(orders.sent)
    assert "differs from that of torchrun" in str(orders.sent)


def test_a_snapshot_of_an_unknown_epoch_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: (0, -1.0))
    text = "for x in DataLoader(data, 2, sampler=DistributedSampler(data)): pass"
    assert "Call sampler.set_epoch" in run(tmp_path, PLAIN + DDP + text, Orders(), **SHARED_DDP)


def test_a_script_s_own_snapshot_is_refused_in_a_resumed_run(tmp_path):
    text = """model.load_state_dict(model.state_dict())
sampler = DistributedSampler(data); sampler.set_epoch(2)
for x in DataLoader(data, 2, sampler=sampler): pass"""
    assert "skipped twice" in run(
        tmp_path, PLAIN + DDP + text, Orders(), files={"state": b""}, **SHARED_DDP
    )


@pytest.mark.parametrize(
    ("loss", "words"),
    [
        ("(model(x) @ model(x).T).mean()", "relates the samples"),
        ("model(x).sum() / 17", "not a mean or a sum"),
    ],
)
def test_results_that_depend_on_the_samples_of_a_rank_are_reported(tmp_path, loss, words):
    text = f"""sampler = DistributedSampler(data[:8]); sampler.set_epoch(0)
for x in DataLoader(data[:8], 2, sampler=sampler):
    loss = {loss}; loss.backward(); optimizer.step()"""
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    assert (
        run(tmp_path, PLAIN + DDP + text, orders, num_agents=2, **SHARED_DDP) == "the script ended"
    )
    assert words in str(orders.sent)
