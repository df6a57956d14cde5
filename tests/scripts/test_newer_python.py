"""Scripts and tasks may use what Python 3.14 and 3.15 have added or changed."""

import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WORKERS = """
import multiprocessing, sys, time
from dataclasses import dataclass
import torch
import coterie

@dataclass
class Sample:
    x: torch.Tensor
    method: str

class Samples:
    def __len__(self): return 32
    def __getitem__(self, index):
        time.sleep(0.002)  # Workers fetch only slow samples.
        is_worker = torch.utils.data.get_worker_info() is not None
        return Sample(torch.ones(1), multiprocessing.get_start_method() if is_worker else "")

if __name__ == "__main__":
    if sys.argv[1:]:
        multiprocessing.set_start_method(sys.argv[1])
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(Samples(), 8, num_workers=1, collate_fn=list)
    model, optimizer, loader = coterie.join().prepare(model, optimizer, loader)
    for batch in loader:
        optimizer.zero_grad()
        model(torch.stack([each.x for each in batch])).mean().backward()
        optimizer.step()
    print(f"<{batch[0].method}>")
"""
ANNOTATED = """
from typing import TYPE_CHECKING
import torch
if TYPE_CHECKING:
    from torch import Tensor, nn

class Model(torch.nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x)

def model(width: int = 2) -> nn.Module:
    return Model(width, 1)

def data() -> Tensor:
    return torch.utils.data.TensorDataset(torch.randn(64, 2), torch.randn(64, 1))

def loss(output: Tensor, target: Tensor) -> Tensor:
    return (output - target).square().mean()
"""
LAZY = """

import torch
import coterie
lazy import not_installed
lazy from statistics import NormalDist
lazy from helpers import history, note

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.ones(16, 1), 8)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)
best = frozendict(epoch=-1)
for epoch in me.epochs(3):
    for x in loader:
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
    if epoch == 0:
        note(NormalDist(7).mean)
        best = frozendict(epoch=epoch)
print("result", history, best, note.__name__, NormalDist.__name__)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("chosen", [[], ["forkserver"]], ids=["default", "forkserver"])
def test_workers_are_forked_unless_the_script_chooses_another_method(desk, chosen):
    (desk.folder / "train.py").write_text(WORKERS)
    finished = desk.run("run", "--agents", 1, "train.py", *chosen)
    assert finished.code == 0, finished.err
    assert f"<{[*chosen, 'fork'][0]}>" in finished.out


def test_a_task_may_import_its_types_only_for_type_checking(desk):
    (desk.folder / "annotated.py").write_text(ANNOTATED)
    task = {
        "model": "annotated:model",
        "train": "annotated:data",
        "test": "annotated:data",
        "loss": "annotated:loss",
    }
    finished = desk.train(desk.job(task=task, agents={"local": 1}, until={"steps": 2}))
    assert finished.code == 0, finished.err


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
def test_a_script_with_lazy_imports_and_frozen_dicts_resumes(desk):
    (desk.folder / "train.py").write_text(LAZY)
    (desk.folder / "helpers.py").write_text("history = []\nnote = lambda x: history.append(x)")
    options = "run", "--agents", 1, "--name", "lazy"
    first = desk.run(*options, "--set", "until.steps=3", "train.py")
    assert first.code == 0, first.err
    second = desk.run(*options, "--resume", "--set", "until.steps=6", "train.py")
    assert second.code == 0, second.err
    assert "result [7.0] frozendict({'epoch': 0}) <lambda> NormalDist" in second.out
