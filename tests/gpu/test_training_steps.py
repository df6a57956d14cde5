"""A step of two agents keeps its work on the GPU, and gives the result of the CPU."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from coterie.cluster.transport.control import messages
from coterie.config.column_spec import ColumnSpec
from coterie.errors import TrainingError
from coterie.scripts.user_loop.batches.prefetch import pin_if_asked
from coterie.scripts.user_loop.steps.gradient_edits import GradientWatch
from coterie.sync import fragments, parse
from coterie.sync.codecs import Fp16, Int8
from coterie.sync.drift import DriftMonitor, Replica
from coterie.tasks.supervised import Supervised
from coterie.tasks.table_features import TableFeatures
from coterie.training.gradient_buckets import stream_backward
from coterie.training.learner import LearnerSetup
from coterie.training.parameter_vector import ParameterVector
from coterie.types import StepContext
from tests.rounds.agents.conftest import PAIRS, Group, block, membership

MEAN, FP16, INT8 = (repr(parse(f"all-reduce{codec}")) for codec in ("", "-fp16", "-int8"))


class Net(nn.Module):
    def __init__(self, depth=2):
        super().__init__()
        layers = (nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16)) for _ in range(depth))
        self.layers = nn.Sequential(nn.Linear(3, 16), *layers, nn.Linear(16, 2))
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, inputs):
        return self.layers(inputs)


def make_group(devices, depth=2):
    task = Supervised("t", lambda: Net(depth), PAIRS, PAIRS)

    def setup(name):
        optimizer = lambda each: torch.optim.SGD(each, 0.01, weight_decay=0.1)  # noqa: E731
        return LearnerSetup(task, optimizer, device=devices["abc".index(name)])

    group = Group(*(names := "abc"[: len(devices)]), setup=setup)
    group.send(membership(1, *names))
    return group


def train(group, strategy, first_round=1, last_round=3):
    shares = {"a": 5, "b": 3} if len(group.workers) == 2 else {"a": 3, "b": 3, "c": 2}
    group.send(block(1, first_round, 8 * last_round, strategy=strategy, shares=shares, digest=True))
    assert set(group.rounds()) == {last_round}
    return group


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("devices", ["cuda cuda", "cuda cpu cuda"])
@pytest.mark.parametrize("strategy", [MEAN, FP16, INT8])
def test_agents_on_gpus_train_as_on_cpus(gpu, monkeypatch, strategy, devices, is_large):
    gpu.configure(no_float64=True)
    monkeypatch.setattr(fragments, "LARGE_VALUES", 100 if is_large else 1 << 23)
    devices = devices.split()
    found = train(make_group(devices), strategy)
    expected = train(make_group(["cpu"] * len(devices)), strategy)
    for name, worker in found.workers.items():
        torch.testing.assert_close(
            worker.learner.weights(), expected.workers[name].learner.weights()
        )
        assert worker.learner.model.unused.tolist() == [1, 1, 1]
        report, other = (g.sent_by(name, messages.RoundReport)[-1] for g in (found, expected))
        assert report.norms == pytest.approx(other.norms, rel=1e-4)
    digests = {found.sent_by(name, messages.RoundReport)[-1].digest for name in found.workers}
    assert len(digests) == 1


def test_a_residual_is_saved_and_returns_to_the_gpu(gpu):
    expected = train(make_group(["cuda", "cuda"]), INT8)
    found = train(make_group(["cuda", "cuda"]), INT8, last_round=2)
    for name, worker in found.workers.items():
        files = worker.snapshot().files(name)
        worker.resume({key: d if isinstance(d, bytes) else b"".join(d) for key, d in files.items()})
        assert worker.memory[0][0].is_cpu
    train(found, INT8, first_round=3)
    assert found.workers["a"].memory[0][0].is_cuda
    assert found.vectors()[0].equal(expected.vectors()[0])


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("strategy", [MEAN, INT8])
def test_waits_do_not_grow_with_the_tensors(gpu, monkeypatch, strategy, is_large):
    gpu.configure(no_float64=True)
    monkeypatch.setattr(fragments, "LARGE_VALUES", 100 if is_large else 1 << 23)
    waits = []
    for depth in (1, 20):
        group = train(make_group(["cuda", "cuda"], depth), strategy, last_round=2)
        with gpu.count() as counts:
            train(group, strategy, first_round=3)
        waits.append(counts.places)
    assert waits[0] == waits[1]


@pytest.mark.parametrize("codec", [Fp16(), Int8()])
def test_a_codec_gives_the_packet_of_the_cpu(gpu, codec):
    update, ctx = torch.randn(5000), StepContext()
    packet = codec.encode(update, ctx)
    assert codec.encode(update.cuda(), ctx).cpu().equal(packet)
    assert codec.decode(packet, update.cuda(), ctx).cpu().equal(codec.decode(packet, update, ctx))
    update[7] = torch.nan
    with pytest.raises(TrainingError, match="NaN"):
        codec.encode(update.cuda(), ctx)


@pytest.mark.parametrize("edit", ["none", "value", "drop"])
def test_an_edit_of_one_gradient_is_noticed_with_one_wait(gpu, monkeypatch, edit):
    monkeypatch.setattr(fragments, "BUCKET_BYTES", 1000)
    model = nn.Sequential(*(nn.Linear(16, 16) for _ in range(20))).cuda()
    vector, last = ParameterVector([*model.named_parameters()]), model[-1].weight
    watch = GradientWatch(lambda: vector.parameters, may_drop=False)
    monkeypatch.setattr(torch.amp.GradScaler, "unscale_", torch.amp.GradScaler.unscale_)

    def backward():
        with watch.backward(counts_hooks=False):
            model(torch.ones(1, 16, device="cuda")).sum().backward()
        if edit == "value":
            last.grad.data[3, 3].mul_(1 + 2**-20)
        elif edit == "drop":
            last.grad = None
        watch.compare()
        return 0.0

    sent, original = vector.no_gradient(), vector.no_gradient()
    with gpu.count() as counts:
        _, has_changed = stream_backward(vector, backward, sent, 0.5, lambda _: None, original)
    assert has_changed == watch.has_edits == (edit != "none")
    assert counts.waits == 2 + has_changed, counts.places


def test_the_rules_of_a_table_are_copied_once(gpu):
    features = TableFeatures([ColumnSpec(name="age", bins=[0, 20, 60], fill=10)])
    codes = torch.tensor([[1.25]])
    expected, codes = features(codes), codes.cuda()
    with torch.inference_mode():
        features.cuda()(codes)
    with gpu.count() as counts:
        found = features(codes)
    assert counts.to_device_bytes == 0
    assert found.cpu().equal(expected)


def test_a_loader_pins_what_stays_on_the_host(gpu):
    class Custom:
        def pin_memory(self):
            return "pinned"

    batch = [{"host": torch.ones(1), "moved": torch.ones(1).cuda()}, Custom(), "text"]
    tensors, *others = pin_if_asked(DataLoader([0], pin_memory=True), batch)
    assert tensors["host"].is_pinned()
    assert others == ["pinned", "text"]
    assert pin_if_asked(DataLoader([0]), batch) is batch


MODEL = """
import torch
def net():
    return torch.nn.Sequential(*[torch.nn.Linear(128, 128) for _ in range(99)])
def data():
    return torch.utils.data.TensorDataset(torch.ones(96, 128), torch.arange(96))
"""
SCRIPT = """
import coterie, deep, torch
model = deep.net()
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(deep.data(), 8, pin_memory=True)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)
for epoch in me.epochs(2):  # Only one agent works in the first steps of an exact run.
    for inputs, labels in loader:
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
"""
GRADIENT_BYTES = 4 * 99 * 129 * 128


def plain_launches(gpu):
    exec(MODEL, deep := {})
    model, (inputs, labels) = deep["net"]().cuda(), (t.cuda() for t in deep["data"]()[:8])
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        with gpu.count() as counts:
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            optimizer.zero_grad()
    return counts.launches


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("kind", "strategy"),
    [
        ("job", "all-reduce-int8"),
        ("script", "all-reduce"),
        ("job", "all-reduce"),
        ("exact script", "all-reduce"),
        ("script", "all-reduce-int8"),
    ],
)
@pytest.mark.usefixtures("warm_children")
def test_a_step_on_two_agents_costs_little_more_than_a_plain_one(gpu, desk, kind, strategy):
    expected = plain_launches(gpu)
    gpu.configure(mib="4096 4096", log=(logs := desk.folder / "counts"))
    (desk.folder / "deep.py").write_text(MODEL)
    (desk.folder / "loop.py").write_text(SCRIPT)
    if kind == "job":
        task = {"model": "deep:net", "train": "deep:data", "test": "deep:data"}
        optimizer, until = {"call": "torch.optim:AdamW"}, {"steps": 12}
        job = desk.job(task=task, optimizer=optimizer, batch=8, until=until, strategy=strategy)
        finished = desk.train(job, "--set", "agents={local: 2, use_all: true}")
    else:
        settings = ["--set", "agents.use_all=true", *["--set", "exact=true"] * ("exact" in kind)]
        finished = desk.run("run", "--strategy", strategy, *settings, "loop.py")
    assert finished.code == 0, finished.err
    agents = [steps[-8:] for steps in gpu.logged_steps(logs) if len(steps) >= 11]
    assert len(agents) == 2
    for steps in agents:
        # Checkpoints and measurements fall between some of the steps.
        usual = sorted(steps, key=lambda step: (step.waits, step.launches))[2]
        # A script's agents also read its model's outputs, and checksums of inputs and gradients.
        max_waits = (9 if "int8" in strategy else 8) + (0 if kind == "job" else 3)
        assert usual.waits <= max_waits, usual.places
        assert usual.launches <= 1.2 * expected
        limit_bytes = (0.3 if "int8" in strategy else 1.01) * GRADIENT_BYTES
        assert usual.to_host_bytes <= limit_bytes


@pytest.mark.parametrize("factor", [1 + 3e-5, 1.001])
def test_a_gpu_is_compared_with_a_cpu(gpu, factor):
    gpu.configure(no_float64=True)
    group = train(make_group(["cpu", "cuda"]), MEAN)
    platforms = [worker.learner.ready().platform for worker in group.workers.values()]
    assert DriftMonitor().needs_sketches(platforms)
    cpu, cuda = group.workers.values()
    cuda.learner.trained.parameters[1].detach().mul_(factor)
    with gpu.count() as counts:
        sketch = cuda.sketch()
    assert counts.waits == 1, counts.places
    replicas = {"a": Replica(cpu.digest(), cpu.sketch()), "b": Replica(cuda.digest(), sketch)}
    verdict = DriftMonitor().judge(replicas)
    is_drift = factor < 1.001
    assert (verdict.diverged, [*verdict.tensors]) == (((), [1]) if is_drift else (("b",), []))
    order = messages.Realign(group_version=1, source="a", targets=("b",), tensors=verdict.tensors)
    group.send(order)
    assert (cpu.digest() == cuda.digest()) == is_drift
