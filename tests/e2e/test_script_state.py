"""A script that registers nothing saves the result of a plain run after a failure and a resume."""

import pytest
import torch

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = """
import copy, os, sys, time
from pathlib import Path
import torch
from torch import nn
import coterie

def fail_once_and_wait_for_return(me, step):
    if me.name == "agent-0" and step >= 48:
        if not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), 9)
        Path("back").touch()
    if me.name == "agent-1" and step > 48 and not Path("back").exists():
        time.sleep(0.6)

def main(me):
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(83, 4), batch_size=16)
    model = nn.Sequential(nn.Linear(4, 4), nn.SyncBatchNorm(4), nn.Tanh())
    ema, optimizer = copy.deepcopy(model), torch.optim.SGD(model.parameters())
    model, optimizer, loader = me.prepare(model, optimizer, loader)
    step = 0
    while step < 201 and not me.should_stop:
        for inputs in loader:
            fail_once_and_wait_for_return(me, step)
            optimizer.param_groups[0]["lr"] = 0.05 * (1 - step / 201)
            outputs = me.gather(model(inputs))
            optimizer.zero_grad()
            nn.functional.cross_entropy(outputs @ outputs.T, torch.arange(len(outputs))).backward()
            optimizer.step()
            for average, parameter in zip(ema.parameters(), model.parameters()):
                average.data.lerp_(parameter.data, 0.01)
            step += 1
            if step == 201:
                break
    torch.save([[*model.parameters()], ema.state_dict(), step], f"{me.name}.pt")

main(coterie.join())
"""


def test_counters_and_averages_survive_a_resume_and_a_failure(desk):
    (desk.folder / "small.py").write_text(SCRIPT)
    desk.finish(desk.python("small.py"))
    words = ("run", "--agents", 2, "--exact", "--set", "agents.use_all=true", "--runs", desk.runs)
    for options in (("--set", "until.steps=20", "--ranks", 5), ("--resume",)):
        finished = desk.run(*words, *options, "small.py")
        print(finished.out, finished.err)
        assert finished.code == 0
    assert (desk.folder / "back").exists()
    assert "ranks: 5" in (desk.runs / "small" / "job.yaml").read_text()
    plain = torch.load(desk.folder / "alone.pt")
    for name in ("agent-0", "agent-1"):
        torch.testing.assert_close(torch.load(desk.folder / f"{name}.pt"), plain, rtol=0, atol=1e-4)


LATE_EDIT_SCRIPT = """
import torch
import coterie

me = coterie.join()
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
loader = torch.utils.data.DataLoader(torch.randn(640, 4), batch_size=16)
optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9)
model, optimizer, loader = me.prepare(model, optimizer, loader, reduction="mean")
for epoch in me.epochs(2):
    for inputs in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), inputs).backward()
        if epoch:
            model.weight.grad.data.sign_()
        optimizer.step()
if me.is_first:
    torch.save(model.state_dict(), "weights.pt")
"""


def test_a_late_edit_of_gradients_restarts_from_the_checkpoint(desk):
    (desk.folder / "late.py").write_text(LATE_EDIT_SCRIPT)
    desk.finish(desk.python("late.py"))
    plain = torch.load(desk.folder / "weights.pt")
    words = ("run", "--agents", 2, "--exact", "--set", "agents.use_all=true", "--runs", desk.runs)
    for options in (("--set", "until.steps=20"), ("--resume",)):
        finished = desk.run(*words, *options, "late.py")
        print(finished.out, finished.err)
        assert finished.code == 0
    torch.testing.assert_close(torch.load(desk.folder / "weights.pt"), plain)
