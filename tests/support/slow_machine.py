"""Runs a script on two hosts, of which the first becomes slow during training."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.private_network import CODE, Command, Host, private_network

# A script calls `pause` in its forward pass.
PAUSE = """
import os, socket, time

def pause():
    delays_s = {"desk": 0.5 if os.path.exists("../busy") else 0.03, "laptop": 0.1}
    time.sleep(0 if "IS_REFERENCE" in os.environ else delays_s[socket.gethostname()])
"""
TRAINER = """
import torch
from transformers import Trainer, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        pause()
        return {"loss": super().forward(x).logsumexp(0).square().sum()}

torch.manual_seed(0)
data = [{"x": x, "labels": 0} for x in torch.randn(2400, 4)]
options = TrainingArguments(
    "out", num_train_epochs=1, logging_steps=3, save_steps=20, save_total_limit=2,
    learning_rate=0.003, disable_tqdm=True,
)
trainer = Trainer(Net(4, 1), options, train_dataset=data)
trainer.train()
trainer.save_model("final")
"""
LEAVES = r"moves from agent-0 to laptop, because"
RETURNS = r"moves from laptop to agent-0"


@contextmanager
def slowed_run(
    folder: Path, script: str, has_reference: bool = True
) -> Iterator[tuple[Command, Host, Host]]:
    """Yield the run and its hosts. The reference runs without Coterie in `desk/work/alone`."""
    with private_network(folder, "desk", "laptop") as (desk, laptop):
        desk.subfolder = "alone"
        desk.folder.mkdir()
        desk.env["IS_REFERENCE"] = "1"
        (desk.folder / "train.py").write_text(PAUSE + script)
        if has_reference:
            reference = desk.python("train.py")
            assert reference.wait() == 0, reference.output
        del desk.env["IS_REFERENCE"]
        desk.subfolder = "shared"
        desk.folder.mkdir()
        (desk.folder / "train.py").write_text(PAUSE + script)
        run = desk.start("run", "--invite", "--exact", "train.py")
        laptop.start("join", run.await_output(CODE)[1], "--accept-code")
        run.await_output(r"progress +epoch \d+, step [1-9]")
        (desk.folder.parent / "busy").touch()
        yield run, desk, laptop
