"""A strategy on real ranks equals a plain PyTorch reference, or is refused before any harm."""

import copy
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, DistributedSampler

from tests.support.desk import COTERIE
from tests.support.followed_ranks import START, Attempt, assert_same_files, write_script
from tests.support.refusals import refusal

pytestmark = pytest.mark.processes

EPOCHS = """
for epoch in range(3):
    loader.sampler.set_epoch(epoch)
    for batch in loader:
        train(batch)
    torch.save([each.detach() for each in net.parameters()], f"epoch-{epoch}-{rank}.pt")
"""
STEPS = """
step = 0
def endless():
    for epoch in itertools.count():
        loader.sampler.set_epoch(epoch)
        yield from loader
batches = endless()
for batch in batches:
    {body}
    step += 1
    if step == 9:
        {ending}
        break
"""


def reference(num_steps, syncs=(), skipped=()):
    """Train two copies with plain PyTorch. Average them after every fourth step and each epoch."""
    torch.manual_seed(0)
    data, net = torch.randn(48, 3), torch.nn.Linear(3, 1)
    nets = [net, copy.deepcopy(net)]
    optimizers = [torch.optim.SGD(each.parameters(), lr=0.01, momentum=0.9) for each in nets]
    for step in range(1, num_steps + 1):
        for rank in (0, 1):
            sampler = DistributedSampler(data, 2, rank)
            sampler.set_epoch((step - 1) // 6)
            batch = list(DataLoader(data, 4, sampler=sampler))[(step - 1) % 6]
            optimizers[rank].zero_grad()
            (nets[rank](batch).square().mean() * 1.05).backward()
            if (step, rank) not in skipped:
                optimizers[rank].step()
        if step % 4 == 0 or step % 6 == 0 or step in (*syncs, num_steps):
            for one, other in zip(nets[0].parameters(), nets[1].parameters(), strict=True):
                one.data = (one.data + other.data) / 2
                other.data = one.data.clone()
    return net.state_dict()


def attempt(folder, loop, strategy="local-sgd(4)", **settings):
    return Attempt(folder / "run", write_script(folder, loop), strategy=strategy, **settings)


def assert_weights(run, expected):
    """Assert that the script's files and the run's last snapshot have these weights."""
    first, second = (torch.load(run.cwd / f"result-{rank}.pt") for rank in (0, 1))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    torch.testing.assert_close(first, expected)
    torch.testing.assert_close(load_file(run.newest / "model.safetensors"), dict(first))
    assert not run.reports("warning")


def test_local_steps_equal_plain_pytorch_whenever_snapshots_are_taken(tmp_path):
    run = attempt(tmp_path, EPOCHS, every_s=0).succeed()
    assert_weights(run, reference(18))
    assert [each["step"] for each in run.reports("snapshot")] == [4, 6, 8, 12, 16, 18]
    for rank in (0, 1):
        saved = torch.load(run.cwd / f"epoch-0-{rank}.pt")
        torch.testing.assert_close(saved, [*reference(6).values()])


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    [
        "rank or torch.save(net.state_dict(), 'seen.pt'); dist.barrier()",
        "rank or torch.save(net, 'whole.pt'); dist.destroy_process_group()",
        "rank or torch.save(net.state_dict(), 'seen.pt'); raise SystemExit",
        "model.eval(); torch.save({n: p.data for n, p in net.named_parameters()}, f'{rank}.pt')",
        "torch.inference_mode()(model)(data); "
        "rank or torch.save(dict(net.named_parameters()), '0.pt')",
    ],
)
def test_a_script_that_ends_within_a_round_saves_the_common_weights(tmp_path, ending):
    (script := tmp_path / "script.py").write_text(
        START + STEPS.format(body="train(batch)", ending=ending)
    )
    run = Attempt(tmp_path / "run", script, strategy="local-sgd(4)").succeed()
    found = [torch.load(path, weights_only=False) for path in run.cwd.glob("*.pt")]
    assert found
    for saved in [*found, load_file(run.newest / "model.safetensors")]:
        weights = saved.state_dict() if isinstance(saved, torch.nn.Module) else saved
        torch.testing.assert_close(dict(weights), dict(reference(9)))


@pytest.mark.slow
@pytest.mark.parametrize("collective", ["", "; dist.all_reduce(torch.ones(1))"])
def test_one_rank_alone_cannot_save_its_own_weights(tmp_path, collective):
    patience = "from coterie.scripts.ranks.strategy import local_steps; local_steps.PATIENCE_S = 3"
    body = f"train(batch); step == 4 and not rank and torch.save(net, 'own.pt'){collective}"
    loop = patience + STEPS.format(body=body, ending="pass")
    run = attempt(tmp_path, loop, patience_s=0.05).run()
    assert run.codes == [1, 1]
    assert "Only some ranks evaluate or save the model after step 5" in run.output


@pytest.mark.slow
def test_ranks_that_divide_the_data_themselves_agree_after_an_epoch(tmp_path):
    loop = """
for epoch in range(2):
    for batch in DataLoader(data[rank::2], 4):
        train(batch)
    torch.save([each.detach() for each in net.parameters()], f"epoch-{epoch}-{rank}.pt")
"""
    run = attempt(tmp_path, loop).succeed()
    first, second = (torch.load(run.cwd / f"epoch-0-{rank}.pt") for rank in (0, 1))
    torch.testing.assert_close(first, second, rtol=0, atol=0)


@pytest.mark.slow
def test_a_rank_that_falls_behind_within_a_round_does_not_end_the_snapshots(tmp_path):
    loop = """
import time
for batch in DataLoader(data, 1, sampler=DistributedSampler(data)):
    time.sleep(0.1 * rank)
    train(batch)
"""
    run = attempt(tmp_path, loop, "local-sgd(16)", every_s=0, patience_s=0.01).succeed()
    assert not run.reports("progress")[-1]["why_not_restorable"]


@pytest.mark.slow
def test_a_compiled_model_takes_local_steps(tmp_path):
    loop = 'model = torch.compile(model, backend="aot_eager")\n'
    loop += 'train = torch.compile(train, backend="aot_eager")'
    assert_weights(attempt(tmp_path, loop + EPOCHS).succeed(), reference(18))


@pytest.mark.slow
def test_a_request_to_stop_saves_the_common_weights(tmp_path):
    stopped = attempt(tmp_path, EPOCHS, stops=True).succeed()
    step = stopped.reports("snapshot")[-1]["step"]
    assert step < 4
    run = stopped.resumed(tmp_path / "resumed").succeed()
    assert_weights(run, reference(18, syncs=[step]))


@pytest.mark.slow
def test_a_step_that_the_scaler_skips_on_one_rank_counts(tmp_path):
    loop = """
scaler = torch.amp.GradScaler("cpu")
def train(batch):
    optimizer.zero_grad()
    overflow = float("inf") if (step, rank) in ((3, 1), (4, 0)) else 1.0
    scaler.scale(model(batch).square().mean() * 1.05 * overflow).backward()
    scaler.step(optimizer)
    scaler.update()
    dist.all_reduce(torch.ones(1))
""" + STEPS.format(body="train(batch)", ending="pass")
    run = attempt(tmp_path, loop, every_s=0).succeed()
    assert_weights(run, reference(9, skipped=[(4, 1), (5, 0)]))


@pytest.mark.slow
def test_an_overflow_of_compressed_gradients_skips_the_step_on_all_ranks(tmp_path):
    loop = """
scaler = torch.amp.GradScaler("cpu")
for step, batch in enumerate(loader):
    optimizer.zero_grad()
    overflow = float("inf") if (step, rank) == (2, 1) else 1.0
    scaler.scale(model(batch).square().mean() * overflow).backward()
    scaler.step(optimizer)
    scaler.update()
assert scaler.get_scale() == 2.0**15
"""
    expected = Attempt(tmp_path / "plain", write_script(tmp_path, loop)).succeed()
    run = attempt(tmp_path, loop, "all-reduce-int8").succeed()
    first, second = (torch.load(run.cwd / f"result-{rank}.pt") for rank in (0, 1))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    torch.testing.assert_close(first, torch.load(expected.cwd / "result-0.pt"), rtol=0, atol=2e-3)


LARGER = """
import copy
from torch import nn
net = nn.Sequential(nn.Linear(3, 256), nn.BatchNorm1d(256), nn.Linear(256, 256), nn.Linear(256, 1))
model = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.001, {options})
optimizer = torch.optim.Adam(net[:2].parameters(), lr=1e-3)
second = torch.optim.SGD(net[2:].parameters(), lr=1e-3, momentum=0.9)
loader = DataLoader(data, 3, sampler=DistributedSampler(data))
def train(batch):
    model.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    second.step()
"""


def larger_script(folder, loop, options=""):
    """Write a script with buffers, two optimizers and several buckets."""
    start = START.replace("torch.nn.parallel.DistributedDataParallel(net)", "net")
    end = 'torch.save(dict(net.named_parameters()), f"result-{rank}.pt")\n'
    end += 'torch.save(dict(net.named_buffers()), f"buffers-{rank}.pt")\n'
    (folder / "script.py").write_text(start + LARGER.format(options=options) + loop + end)
    return folder / "script.py"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "options", "skips"),
    [
        ("diloco-int8(4)", "", False),
        ("sparse-loco(4)", "find_unused_parameters=True", True),
        ("fed-adam(4)", "static_graph=True", True),
        ("all-reduce-int8", "gradient_as_bucket_view=True", True),
        ("power-sgd(2)", "", False),
    ],
)
def test_the_memory_of_a_strategy_survives_a_restart(tmp_path, strategy, options, skips):
    script = larger_script(tmp_path, EPOCHS, options)
    whole = Attempt(tmp_path / "whole", script, strategy=strategy).succeed()
    stopped = Attempt(tmp_path / "stopped", script, strategy=strategy, until={"steps": 12})
    run = stopped.succeed().resumed(tmp_path / "run", skips=skips).succeed()
    assert not run.reports("warning")
    assert_same_files(run.cwd, whole.cwd)
    for name in ("result", "buffers") if "(4)" in strategy else ("result",):
        first, second = (torch.load(run.cwd / f"{name}-{rank}.pt") for rank in (0, 1))
        torch.testing.assert_close(first, second, rtol=0, atol=0)


@pytest.mark.slow
def test_a_finished_run_trains_on_for_more_epochs(tmp_path):
    finished = attempt(tmp_path, EPOCHS.replace("range(3)", "range(1)")).succeed()
    write_script(tmp_path, EPOCHS)
    assert_weights(finished.resumed(tmp_path / "longer").succeed(), reference(18))


@pytest.mark.slow
def test_a_limit_within_a_round_keeps_all_steps(tmp_path):
    stopped = attempt(tmp_path, EPOCHS, until={"steps": 9}).succeed()
    torch.testing.assert_close(load_file(stopped.newest / "model.safetensors"), dict(reference(9)))
    assert_weights(stopped.resumed(tmp_path / "resumed").succeed(), reference(18, syncs=[9]))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux counts writes to sockets.")
def test_four_local_steps_send_a_quarter_of_the_bytes(tmp_path):
    loop = """
import psutil
for epoch in range(4):
    if epoch == 1:  # The first snapshot lies before this.
        before = psutil.Process().io_counters().write_chars
    for batch in loader:
        train(batch)
if rank == 1:
    print("sent", psutil.Process().io_counters().write_chars - before)
"""
    script = larger_script(tmp_path, loop)

    def sent_bytes(strategy):
        run = Attempt(tmp_path / strategy, script, strategy=strategy).succeed()
        return int(run.output.partition("sent ")[2].split()[0])

    plain_bytes = sent_bytes("all-reduce")
    assert plain_bytes > 24 * 4 * 256**2
    assert 0.24 < sent_bytes("local-sgd(4)") / plain_bytes < 0.27
    assert 0.24 < sent_bytes("all-reduce-int8") / plain_bytes < 0.27


DDP = "torch.nn.parallel.DistributedDataParallel"
NO_DDP = START.replace(f"{DDP}(net)", "net")
LOOP = "for batch in loader: train(batch)\n"
ZERO = """from torch.distributed.optim import ZeroRedundancyOptimizer
optimizer = ZeroRedundancyOptimizer(net.parameters(), torch.optim.SGD)
"""
FSDP = "from torch.distributed.fsdp import fully_shard; fully_shard(net)\n"
FSDP += "optimizer = torch.optim.SGD(net.parameters())\n"
LIBRARY = f"exec(compile('model = {DDP}(net)', 'library', 'exec'), scope := dict(globals(), "
LIBRARY += "__name__='library'))\n"
SKIPS = (
    "for i, x in enumerate(loader): model(x).sum().backward(); i == rank == 1 or optimizer.step()"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "words"),
    [
        pytest.param(NO_DDP + LOOP, refusal("real-ranks/model"), id="no DDP"),
        pytest.param(NO_DDP, "no DDP model", id="no step"),
        pytest.param(NO_DDP + FSDP + LOOP, "no DDP model", id="FSDP"),
        pytest.param(START + f"{DDP}(torch.nn.Linear(1, 1))", "a second DDP model", id="two"),
        pytest.param(START + "model.register_comm_hook(None, print)", "own comm", id="hook"),
        pytest.param(START + f"with model.join():\n    {LOOP}", "uneven inputs", id="Join"),
        pytest.param(NO_DDP + LIBRARY, refusal("real-ranks/framework"), id="library"),
        pytest.param(START + ZERO + LOOP, refusal("real-ranks/optimizer"), id="ZeRO"),
        pytest.param(
            START + "del optimizer\nfor x in loader: model(x).sum().backward()",
            refusal("real-ranks/optimizer"),
            id="no optimizer",
        ),
        pytest.param(START + SKIPS, "not taken the same optimizer steps", id="own skip"),
    ],
)
def test_a_strategy_that_cannot_apply_is_refused(tmp_path, text, words):
    (script := tmp_path / "script.py").write_text(text)
    run = Attempt(tmp_path / "run", script, strategy="local-sgd(4)", patience_s=0.05).run()
    assert run.codes == [1, 1], run.output
    assert words in run.output


@pytest.mark.slow
def test_local_steps_equal_plain_pytorch_after_a_rank_is_killed(tmp_path):
    kill = """
        if (epoch, rank) == (2, 1) and (step := step + 1) == 3 and not os.path.exists("killed"):
            open("killed", "w").close()
            while not glob.glob("runs/*/checkpoints/step-12"):
                time.sleep(0.05)
            os.kill(os.getpid(), 9)
        train(batch)"""
    loop = "import glob, time; step = 0" + EPOCHS.replace("\n        train(batch)", kill)
    script = write_script(tmp_path, loop)
    script.write_text(script.read_text().replace(', os.environ["TEST_STORE"]', ""))
    command = [sys.executable, COTERIE, "run", "--agents", "2", "--strategy", "local-sgd(4)"]
    command += ["--set", "checkpoint_every_s=0.000001", script]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "continue from Coterie's checkpoint of step 12" in ended.stdout + ended.stderr
    for rank in (0, 1):
        torch.testing.assert_close(torch.load(tmp_path / f"result-{rank}.pt"), reference(18))
