"""A run is one experiment: resuming continues it, and nothing else changes it."""

import json
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

from coterie import Supervised, train
from coterie.cli import app
from coterie.config.job import load_job
from coterie.data.samples.split_record import SPLIT_FILE, SplitRecord
from coterie.runs.checkpoints.checkpoint import run_checkpoints
from coterie.runs.folder.parent import Parent, read_parent
from tests.support.commands import coterie
from tests.support.image_jobs import write_images

# The gradient is always 1, so each step lowers the weight by the learning rate.
RAMP = """
import torch

def model():
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    return layer

def rows(num=16):
    return torch.utils.data.TensorDataset(torch.ones(num, 1), torch.zeros(num, 1))

def loss(predictions, targets):
    return predictions.mean()
"""
JOB = """
name: ramp
task: {model: "ramp:model", train: {call: "ramp:rows"}, test: "ramp:rows", loss: "ramp:loss"}
optimizer: {call: "torch.optim:SGD", with: {lr: 0.5}}
batch: 4
until: {epochs: 1}
"""
DECAY = """
scheduler:
  call: torch.optim.lr_scheduler:LinearLR
  with: {start_factor: 1.0, end_factor: 0.0, total_iters: 4}
  every: step
"""
RUN = Path("runs/ramp")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("ramp.py").write_text(RAMP)
    Path("job.yaml").write_text(JOB)


def weight(run):
    return load_file(run_checkpoints(run)[0] / "model.safetensors")["weight"].item()


def content(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


def logged(run, kind):
    events = map(json.loads, (run / "events.jsonl").read_text().splitlines())
    return [event for event in events if event["kind"] == kind]


@pytest.mark.parametrize("agents", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_new_rate_applies_and_is_logged_from_the_checkpoint_on(agents):
    coterie("train job.yaml")
    coterie(f"train job.yaml --resume --epochs 2 --lr 0.125 --agents {agents} --exact")
    assert weight(RUN) == -4 * 0.5 - 4 * 0.125
    [changed] = logged(RUN, "changed")
    assert changed["step"] == 4
    assert changed["settings"] == {"optimizer.with.lr": [0.5, 0.125], "until.epochs": [1, 2]}


def test_a_longer_limit_stretches_a_decay_that_ended_with_the_run():
    Path("job.yaml").write_text(JOB + DECAY)
    coterie("train job.yaml")
    for epochs in (2, 3):
        before = weight(RUN)
        coterie(f"train job.yaml --resume --epochs {epochs}")
        rates = [0.5 * (1 - step / (4 * epochs)) for step in range(4 * epochs - 4, 4 * epochs)]
        assert before - weight(RUN) == pytest.approx(sum(rates), abs=1e-5)
    coterie("train job.yaml --resume --epochs 4 --set scheduler.with.total_iters=5")
    assert load_job(RUN / "job.yaml").scheduler.kwargs["total_iters"] == 5


@pytest.mark.parametrize(
    ("options", "name", "step"),
    [("runs/ramp --name longer", "longer", 8), ("runs/ramp/checkpoints/step-4", "ramp-2", 4)],
)
def test_another_name_or_an_earlier_checkpoint_gets_a_new_run(options, name, step):
    coterie("train job.yaml")
    coterie("train job.yaml --resume-from runs/ramp/checkpoints/step-4 --epochs 2")
    before = content(RUN)
    coterie(f"train job.yaml --resume-from {options} --epochs 3 --lr 0.25")
    assert content(RUN) == before
    branch = Path("runs", name)
    assert weight(branch) == -step * 0.5 - (12 - step) * 0.25
    file = RUN / f"checkpoints/step-{step}/model.safetensors"
    parent = Parent.of_weights(RUN, str(step), [file]).model_dump() | {"has_optimizer_state": True}
    assert logged(branch, "run")[0]["parent"] == read_parent(branch).model_dump() == parent
    assert read_parent(RUN) is None


def test_a_resume_need_not_repeat_the_name_but_another_job_file_gets_a_new_run():
    coterie("train job.yaml --name first")
    coterie("train job.yaml --resume-from runs/first --epochs 2")
    Path("other.yaml").write_text(JOB.replace("name: ramp", "name: other"))
    coterie("train other.yaml --resume-from runs/first --epochs 3")
    assert {run.name: weight(run) for run in Path("runs").iterdir()} == {"first": -4, "other": -6}


@pytest.mark.parametrize("agents", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_new_run_starts_from_the_best_weights_of_another(agents):
    coterie("train job.yaml")
    before = content(RUN)
    out = coterie(f"train job.yaml --from ramp --lr 0.25 --agents {agents} --exact").output
    assert "started from step 4 of ramp" in out
    assert "resume" not in out
    child = Path("runs/ramp-2")
    assert (weight(child), run_checkpoints(child)[0].name) == (-2 - 1, "step-4")
    assert read_parent(child) == Parent.of_weights(RUN, "4", [RUN / "best.safetensors"])
    assert "exactly once" in coterie("audit ramp-2").output
    coterie("train job.yaml --resume --lr 0.25 --epochs 2")
    assert (weight(child), load_job(child / "job.yaml").start_from) == (-4, str(RUN.resolve()))
    assert content(RUN) == before


def test_python_starts_from_a_result():
    rows = torch.utils.data.TensorDataset(torch.ones(4, 1), torch.zeros(4, 1))
    task = Supervised("ramp", partial(torch.nn.Linear, 1, 1), rows, rows, lambda p, _: p.mean())
    sgd = partial(torch.optim.SGD, lr=0.5)
    first = train(task, sgd, 4, {"steps": 1}, show=len)
    second = train(task, sgd, 4, {"steps": 1}, show=len, start_from=first, seed=1)
    assert weight(second.folder) == pytest.approx(weight(first.folder) - 0.5)


def test_a_model_of_another_shape_is_refused_and_leaves_no_run():
    coterie("train job.yaml")
    Path("wide.py").write_text("import torch\nmodel = lambda: torch.nn.Linear(1, 1)")
    error = coterie("train job.yaml --from ramp --set task.model=wide:model", 2).stderr
    assert "has the weight bias" in error
    assert [*Path("runs").iterdir()] == [RUN]


def write_table(num_rows, names):
    num = len(names)
    rows = [
        (n % num + n / 1000, n % 7, "xyz"[n // 5 % num], names[n % num]) for n in range(num_rows)
    ]
    lines = ["size,day,home,kind", *(",".join(map(str, row)) for row in rows)]
    Path("pets.csv").write_text("\n".join(lines))


def test_a_table_run_continues_with_more_rows_and_a_new_class():
    write_table(120, ["cat", "dog"])
    coterie("train pets.csv --label kind --ignore day --epochs 2")
    write_table(300, ["cat", "dog", "ant"])
    out = coterie("train pets.csv --from pets --lr 1e-12 --epochs 1 --set task.holdout=0.6").output
    assert "new classes are ant" in out
    old, new = (load_job(f"runs/{name}/job.yaml").task for name in ("pets", "pets-2"))
    assert "new categories of home" in out
    assert (new.columns[0], new.classes) == (old.columns[0], ["cat", "dog", "ant"])
    first, second = (load_file(f"runs/{name}/best.safetensors") for name in ("pets", "pets-2"))
    for name, value in first.items():
        torch.testing.assert_close(second[name][: len(value)], value)
    records = [SplitRecord.read(Path("runs", name, SPLIT_FILE)) for name in ("pets", "pets-2")]
    assert {*records[0].trained} < {*records[1].trained}
    coterie("train pets.csv --label kind --name fresh --dry-run")
    assert "`task.columns` differs" in coterie("train fresh.yaml --from pets", 2).stderr


def test_an_image_run_continues_with_its_size_and_a_new_class():
    write_images("photos", ["green", "red"])
    coterie("train photos --epochs 1")
    write_images("more", ["amber", "green", "red"], size=(12, 12))
    coterie("train more --from photos")
    old, new = (load_job(f"runs/{name}/job.yaml").task for name in ("photos", "more"))
    assert (new.size, new.classes) == (old.size, [*old.classes, "amber"])


SCRIPT = """
import sys, torch, coterie, ramp

model = ramp.model()
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[1]))
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5) if sys.argv[3:] else None
me = coterie.join()
loader = torch.utils.data.DataLoader(ramp.rows(), batch_size=4)
model, optimizer, loader = me.prepare(model, optimizer, loader)
for epoch in me.epochs(int(sys.argv[2])):
    for inputs, targets in loader:
        optimizer.zero_grad()
        ramp.loss(model(inputs), targets).backward()
        optimizer.step()
    if scheduler:
        scheduler.step()
"""


@pytest.mark.parametrize(
    ("first", "decay"),
    [
        pytest.param("script.py 0.5 1", "", marks=pytest.mark.smoke),
        pytest.param("script.py 0.5 1", "decay", marks=pytest.mark.slow),
        pytest.param("--set until.steps=2 script.py 0.5 3", "decay", marks=pytest.mark.slow),
    ],
)
def test_a_script_resumes_with_its_new_rate(first, decay):
    Path("script.py").write_text(SCRIPT)
    run = Path("runs/script")
    coterie(f"run {first} {decay}")
    begin = int(run_checkpoints(run)[0].name.removeprefix("step-"))
    before = weight(run)
    coterie(f"run --resume script.py 0.125 3 {decay}")
    rates = [0.125 * (0.5 ** (step // 4) if decay else 1) for step in range(begin, 12)]
    assert before - weight(run) == sum(rates)


STOP = """
    from pathlib import Path
    from coterie.runs.folder.requests import send_request
    send_request(Path("runs/mine"), "stop")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("secret", "hint"), [("", "run --resume --name mine script.py 0.5"), ("--token=abc", "train ")]
)
def test_the_printed_command_resumes_an_interrupted_script(secret, hint):
    Path("script.py").write_text(SCRIPT + STOP)
    output = coterie(f"run --name mine script.py 0.5 1000000 {secret}", exit_code=130).output
    command = output.partition("to resume: coterie ")[2].splitlines()[0]
    assert command.startswith(hint)
    output = coterie(command, exit_code=130).output
    assert "resumed from step" in output
    assert [*Path("runs").iterdir()] == [Path("runs/mine")]
    assert f"to resume: coterie {command}\n" in output


@pytest.mark.parametrize(
    "agents", [pytest.param(1, marks=pytest.mark.smoke), pytest.param(2, marks=pytest.mark.slow)]
)
def test_a_script_starts_from_another_run(agents):
    Path("script.py").write_text(SCRIPT)
    coterie("run script.py 0.5 1")
    first, second = Path("runs/script"), Path("runs/script-2")
    before = content(first)
    coterie(f"run --from script --agents {agents} --exact script.py 0.125 1")
    assert (weight(second), read_parent(second).folder) == (-2 - 0.5, str(first.resolve()))
    coterie("run --resume script.py 0.125 2")
    assert weight(second) == -2 - 1
    assert content(first) == before


RANKS = """
import torch, ramp

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(ramp.model())
optimizer = torch.optim.SGD(model.parameters())
model(torch.ones(1, 1)).sum().backward()
optimizer.step()
"""


@pytest.mark.slow
def test_real_ranks_do_not_ignore_from():
    coterie("train job.yaml")
    Path("ranks.py").write_text(RANKS)
    result = CliRunner().invoke(app, "run --from ramp --agents 1 ranks.py")
    assert result.exit_code
    assert "do not support --from" in " ".join(result.output.split())


def test_a_federation_starts_from_another_run():
    coterie("train job.yaml")
    job = JOB.replace("epochs: 1", "rounds: 1").replace(
        '"ramp:rows"}', '"ramp:rows", with: {num: 8}}'
    )
    Path("guests.yaml").write_text(job + "federation: {guests: 2}")
    coterie("federate guests.yaml --simulate --from ramp")
    child = Path("runs/ramp-2")
    assert (weight(child), read_parent(child).folder) == (-2 - 0.5, str(RUN.resolve()))
    coterie("federate guests.yaml --simulate --resume --set until.rounds=2")
    assert (weight(child), load_job(child / "job.yaml").start_from) == (-3, str(RUN.resolve()))
    Path("guests.yaml").write_text(
        job + "federation: {guests: 2}\nprivacy: {epsilon: 1, unit: record}"
    )
    error = coterie("federate guests.yaml --simulate --from ramp", 2).stderr
    assert "would not cover" in " ".join(error.split())
