"""Scripts that only infer divide their work, and scripts that train keep their shared batches."""

import pytest

from tests.support.ordered_scripts import Orders, Relaunched, run

pytest.importorskip("accelerate", reason="nox -s libraries installs it")
HEAD = """
import os, accelerate, torch
from accelerate.utils import gather_object
model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.arange(8.0)[:, None], 2)
def compute(item):
    open(f"item-{int(item)}", "a").write(".")
    return int(item)
"""
SPLIT = """
with accelerate.PartialState().split_between_processes(list(range(8))) as items:
    print("<results>", gather_object([compute(item) for item in items]))
"""
LOADER = """
accelerator, results = accelerate.Accelerator(), []
for batch in accelerator.prepare(loader):
    results += accelerator.gather_for_metrics([compute(item) for item in batch])
print("<results>", results)
"""
OPTIMIZER = "optimizer = torch.optim.SGD(model.parameters())\n"
TRAIN = """
accelerator = accelerate.Accelerator()
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for batch in loader:
    accelerator.backward(model(batch).mean())
    optimizer.step()
    optimizer.zero_grad()
"""


def run_on_two_agents(desk, text):
    (desk.folder / "infer.py").write_text(HEAD + text)
    end = desk.finish(desk.start("run", "--agents", 2, "--runs", desk.runs, "infer.py"))
    assert end.code == 0, end.out + end.err
    return end.out + end.err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("text", [SPLIT, LOADER], ids=["split", "loader"])
def test_each_item_is_computed_once(desk, text):
    assert f"<results> {list(range(8))}" in run_on_two_agents(desk, text)
    assert [path.read_text() for path in desk.folder.glob("item-*")] == ["."] * 8


@pytest.mark.processes
@pytest.mark.slow
def test_a_script_that_trains_afterwards_keeps_its_batch_size(desk):
    assert "share its global batch size of 2." in run_on_two_agents(desk, SPLIT + OPTIMIZER + TRAIN)


@pytest.mark.parametrize("launcher", ["unknown", "python"])
@pytest.mark.parametrize("text", [SPLIT, LOADER], ids=["split", "loader"])
def test_the_script_starts_again_before_its_first_item(tmp_path, monkeypatch, text, launcher):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(Relaunched):
        run(tmp_path, HEAD + text, Orders(), launcher=launcher)
    assert not list(tmp_path.glob("item-*"))


@pytest.mark.parametrize(
    ("text", "mode"),
    [
        (OPTIMIZER, "auto"),
        ("import transformers; transformers.TrainingArguments(use_cpu=True)", "auto"),
        ("", "shared-batches"),
    ],
)
def test_a_training_script_without_a_step_fails(tmp_path, monkeypatch, text, mode):
    monkeypatch.chdir(tmp_path)
    reason = run(tmp_path, HEAD + text + SPLIT, Orders(), script_mode=mode)
    assert "ended without training" in reason
    assert "--script-mode real-ranks" in reason
