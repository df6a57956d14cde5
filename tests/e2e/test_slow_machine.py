"""A script's main process leaves a slow machine, and its files still end up there."""

import time

import pytest
import torch

from tests.support.slow_machine import LEAVES, RETURNS, slowed_run

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = """
import coterie, torch

class Net(torch.nn.Linear):
    def forward(self, inputs):
        pause()
        return super().forward(inputs)

me = coterie.join()
torch.manual_seed(0)
model, loader = Net(4, 1), torch.utils.data.DataLoader(torch.randn(80, 4), 8)
optimizer = torch.optim.Adam(model.parameters(), 0.003)
model, optimizer, loader = me.prepare(model, optimizer, loader)
best = 0
for epoch in me.epochs(25):
    total = 0.0
    for index, inputs in enumerate(loader):
        optimizer.zero_grad()
        loss = model(inputs).logsumexp(0).square().sum()
        loss.backward()
        optimizer.step()
        total += loss.item()
        if me.is_first:
            with open("log.txt", "a") as log:
                print(epoch, index, f"{loss.item():.3f} {total:.3f}", file=log)
    if (score := min(epoch, 30 - epoch)) > best:
        best = score
        if me.is_first:
            torch.save(epoch, "best-epoch")
    if me.is_first:
        torch.save(model.state_dict(), f"epoch-{epoch}.pt")
        if os.path.exists(f"epoch-{epoch - 2}.pt"):
            os.remove(f"epoch-{epoch - 2}.pt")
if me.is_first:
    torch.save(model.state_dict(), "../" + os.path.basename(os.getcwd()) + ".pt")
"""


@pytest.mark.parametrize("event", ["nothing", "power cut", "resume"])
def test_the_results_are_those_of_one_machine(tmp_path, event):
    with slowed_run(tmp_path, SCRIPT) as (run, desk, laptop):
        run.await_output(LEAVES)
        log = desk.folder / "log.txt"
        num_lines = len(log.read_text().splitlines())
        while event != "nothing" and len(log.read_text().splitlines()) < num_lines + 40:
            assert run.process.poll() is None, run.output
            time.sleep(0.1)
        if event != "nothing":
            (desk.folder.parent / "busy").unlink()
        if event == "power cut":
            laptop.power_off()
        if event == "resume":
            run.process.terminate()
            run.wait()
            run = desk.start("run", "--exact", "--agents", 1, "--no-invite", "--resume", "train.py")
        assert run.wait() == 0, run.output
    alone = desk.folder.with_name("alone")
    lines, expected = (each.read_text().splitlines() for each in (log, alone / "log.txt"))
    if event == "nothing":
        assert RETURNS in run.output
        assert lines == expected
        assert "set aside" not in run.output
    assert lines[-100:] == expected[-100:]
    assert torch.load(desk.folder / "best-epoch") == 15
    assert lines[: num_lines + 30] == expected[: num_lines + 30]
    extra = {path.name for path in desk.folder.glob("*.pt")} ^ {"epoch-23.pt", "epoch-24.pt"}
    # The last deletion of a machine is lost with it.
    assert len(extra) <= (event == "power cut")
    assert (desk.folder / "epoch-23.pt").exists()
    assert (desk.folder / "epoch-24.pt").exists()
    weights = (torch.load(f"{folder}.pt") for folder in (desk.folder, alone))
    torch.testing.assert_close(*weights)
