"""A script that fits on a GPU with plain Python also fits with `coterie run`."""

import gc
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.rounds.agents.group.member import GroupMember
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner

MODEL = """
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(1024, 1024).requires_grad_({trains_all})
        self.update = nn.Sequential(nn.Linear(1024, 4), nn.Linear(4, 1024))

    def forward(self, inputs):
        assert inputs.is_cuda
        return self.base(inputs) + self.update(inputs)

model = nn.Sequential(*(Adapted() for _ in range(8)))  # 32 MiB
data = TensorDataset(torch.randn(24, 1024))
loader = DataLoader(data, batch_size=4)
trained = [each for each in model.parameters() if each.requires_grad]
"""
SAVE = "torch.save([each.detach().cpu() for each in trained[-2:]], 'weights.pt')"
LOOPS = {
    "own loop": """
import coterie
me = coterie.join()
model, optimizer, loader = me.prepare(model.cuda(), torch.optim.AdamW(trained), loader)
for epoch in me.epochs(2):
    for (inputs,) in loader:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
    me.score(test_loss=1 / (1 + epoch))
""",
    "bfloat16": """
import coterie
me = coterie.join()
optimizer = torch.optim.SGD(trained)
model, optimizer, loader = me.prepare(model.to("cuda", torch.bfloat16), optimizer, loader)
for (inputs,) in loader:
    optimizer.zero_grad()
    model(inputs.bfloat16()).square().mean().backward()
    optimizer.step()
""",
    "accelerate": """
import accelerate
accelerator = accelerate.Accelerator()
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(trained), loader)
for (inputs,) in loader:
    accelerator.backward(model(inputs).square().mean())
    optimizer.step()
    optimizer.zero_grad()
""",
    "trainer": """
import transformers
class Scored(nn.Module):
    def __init__(self):
        super().__init__()
        self.model = model

    def forward(self, inputs):
        return {"loss": self.model(inputs).square().mean()}

arguments = transformers.TrainingArguments(
    "out", 2, max_steps=3, gradient_accumulation_steps=2, report_to=[], save_steps=2
)
transformers.Trainer(Scored(), arguments, train_dataset=[{"inputs": x} for (x,) in data]).train()
""",
    "lightning": """
import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model

    def training_step(self, batch):
        return self.model(batch[0]).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(trained)

lightning.Trainer(max_epochs=2, devices=1, logger=False).fit(Module(), loader)
""",
    "scaler": """
import coterie
me = coterie.join()
scaler = torch.amp.GradScaler(init_scale=2.0**27, backoff_factor=2.0**-14)  # It skips a step.
model, optimizer, loader = me.prepare(model.cuda(), torch.optim.SGD(trained), loader)
for (inputs,) in loader:
    optimizer.zero_grad()
    with torch.autocast("cuda", torch.float16):
        loss = model(inputs).square().mean()
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
""",
}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("warm_children")
@pytest.mark.parametrize("trains_all", [False, True])
@pytest.mark.parametrize("kind", LOOPS)
def test_one_agent_needs_at_most_5_percent_more(gpu, tmp_path, monkeypatch, kind, trains_all):
    monkeypatch.chdir(tmp_path)
    script = tmp_path / "train.py"
    script.write_text(MODEL.format(trains_all=trains_all) + LOOPS[kind] + SAVE)
    gc.collect()
    with gpu.count() as plain:
        runpy.run_path(str(script))
    expected = torch.load("weights.pt")
    Path("weights.pt").unlink()
    gpu.configure(mib=round(1.05 * plain.peak_bytes / 2**20))
    command = [Path(sys.executable).with_name("coterie"), "run", "train.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    torch.testing.assert_close(torch.load("weights.pt"), expected)


def test_a_checkpoint_converts_weights_in_16_bits_only_once(gpu):
    data, model = TensorDataset(torch.randn(4, 512), torch.zeros(4)), nn.Linear(512, 512)
    task = Supervised("t", model.bfloat16(), data, data)
    member = GroupMember("a", ModelLearner(LearnerSetup(task, torch.optim.SGD, device="cuda")))
    with gpu.count() as counts:
        member.snapshot()
    assert counts.peak_bytes < 1.5 * model.weight.numel() * torch.float32.itemsize


class Distilled(nn.Module):
    def __init__(self, moves_teacher):
        super().__init__()
        self.teacher, self.student = nn.Linear(512, 512).requires_grad_(False), nn.Linear(512, 2)
        self.moves_teacher = moves_teacher

    def forward(self, inputs):
        if self.moves_teacher:
            self.teacher.weight.data.mul_(0.5)
        return self.student(self.teacher(inputs))


@pytest.mark.parametrize("moves_teacher", [False, True])
def test_a_trial_copies_frozen_weights_only_if_the_model_changes_them(gpu, moves_teacher):
    data = TensorDataset(torch.randn(4, 512), torch.zeros(4, dtype=torch.long))
    task = Supervised("t", Distilled(moves_teacher), data, data)
    learner = ModelLearner(LearnerSetup(task, torch.optim.AdamW, device="cuda"))
    before = learner.weights()
    with gpu.count() as counts:
        learner.warm_up([0, 1])
    assert (counts.peak_bytes > before["teacher.weight"].nbytes) == moves_teacher
    torch.testing.assert_close(learner.weights(), before, rtol=0, atol=0)
