"""Real agents write large files into the run folder, or upload them in pieces."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load, load_file

from coterie.config.job import Script
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.staged_files import STAGING_FOLDER
from tests.support.desk import JOB

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WIDTH = 30_000  # 1.6 MB of weights
TASK = {**JOB["task"], "model": {"call": "shop:net", "with": {"width": WIDTH}}}
FIELDS = {"task": TASK, "optimizer": "torch.optim:Adam", "strategy": "all-reduce"}
SCRIPT = f"""
import coterie, shop, torch
from safetensors.torch import save_file

me, model = coterie.join(), shop.net({WIDTH})
loader = torch.utils.data.DataLoader(shop.samples(64), batch_size=32)
model, optimizer, loader = me.prepare(model, torch.optim.Adam(model.parameters()), loader)
for epoch in me.epochs(3):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    if epoch < 2:
        me.score(accuracy=epoch)
me.score(accuracy=2)
save_file(model.state_dict(), "own.safetensors")
"""


def train_with_guests(desk, names, **fields):
    run = desk.start("train", desk.job(**fields), "--json", "--runs", desk.runs)
    endpoint = desk.await_event(lambda event: event["kind"] == "run")["endpoint"]
    key = desk.runs / "small" / "join.key"
    guests = [desk.start("join", endpoint, "--key", key, "--name", name) for name in names]
    finished = desk.finish(run)
    assert finished.code == 0, finished.err
    assert [desk.finish(guest).code for guest in guests] == [0] * len(names)
    assert not (desk.runs / "small" / STAGING_FOLDER).exists()
    return checkpoint.load(Path(finished.answer["checkpoint"]))


def test_a_checkpoint_of_a_local_and_a_remote_agent_is_backed_up_and_resumed(desk):
    agents = {"local": 1, "remote": 1, "use_all": True}
    fields = {**FIELDS, "agents": agents, "until": {"epochs": 1}, "backup_on": "guest"}
    saved = train_with_guests(desk, ["guest"], **fields)
    local, remote = (load(saved.files[f"state/{n}.safetensors"]) for n in ("agent-0", "guest"))
    assert torch.equal(local["agreed_N"], remote["agreed_N"])
    [backup] = set(desk.folder.rglob(saved.folder.name)) - {saved.folder}
    assert checkpoint.load(backup).files == saved.files
    resumed = desk.train(desk.job(**FIELDS, until={"epochs": 2}), "--resume-from", saved.folder)
    assert (resumed.code, resumed.answer["steps"]) == (0, 2 * saved.step), resumed.err


def test_remote_scripts_upload_the_best_weights_that_they_report_last(desk):
    (desk.folder / "loop.py").write_text(SCRIPT)
    script = Script.from_path(desk.folder / "loop.py", []).model_dump(mode="json")
    fields = {"script": script, "strategy": "all-reduce"}
    fields |= dict.fromkeys(("task", "optimizer", "until", "batch"))
    agents = {"local": 0, "remote": 2, "use_all": True}
    saved = train_with_guests(desk, ["ann", "bob"], agents=agents, **fields)
    own = load_file(desk.folder / "own.safetensors")
    for path in (desk.runs / "small" / "best.safetensors", saved.folder / "model.safetensors"):
        torch.testing.assert_close(load_file(path), own, atol=0, rtol=0)


def test_separate_tasks_are_saved_by_a_local_and_a_remote_agent(desk):
    task = {"kind": "separate", "tasks": {"ann": TASK, "bob": TASK}}
    fields = {**FIELDS, "task": task, "strategy": "auto", "until": {"steps": 5}}
    saved = train_with_guests(desk, ["guest"], agents={"local": 1, "remote": 1}, **fields)
    for name in ("ann", "bob"):
        assert len(load(saved.files[f"{name}/model.safetensors"])["0.bias"]) == WIDTH
        assert len(load_file(desk.runs / "small" / f"best-{name}.safetensors")["0.bias"]) == WIDTH
