"""A script that resumes by itself from a checkpoint that lacks its optimizer."""

SCRIPT = """
import os, sys, time
from pathlib import Path
import torch
import coterie

FOLDER, NUM_EPOCHS = Path(sys.argv[1]), int(sys.argv[2])
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(64, 4, dtype=torch.float64), 8)
model = torch.nn.Linear(4, 1).double()
optimizer = torch.optim.SGD(model.parameters(), 0.002, momentum=0.9)
start, total = 0, 0.0
FOLDER.mkdir(exist_ok=True)
for path in FOLDER.glob("epoch-*.pt"):
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    start = saved["epoch"] + 1
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)
for epoch in range(start, NUM_EPOCHS):
    for x in loader:
        optimizer.zero_grad()
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        total += loss.item()
        # after a step
    if me.is_first:
        earlier = list(FOLDER.glob("epoch-*.pt"))
        torch.save({"model": model.state_dict(), "epoch": epoch}, FOLDER / f"epoch-{epoch}.pt")
        for path in earlier:
            if path.name != f"epoch-{epoch}.pt":
                path.unlink()
        with open(FOLDER / "log.txt", "a") as log:
            print(epoch, f"{total:.6f} {model.weight.norm():.6f}", file=log)
        # after a save
"""


def script_with(after_step="", after_save=""):
    return SCRIPT.replace("# after a step", after_step).replace("# after a save", after_save)


def results_in(folder):
    """Return the names of the files, and the distinct lines of the log."""
    lines = (folder / "log.txt").read_text().splitlines()
    return sorted(path.name for path in folder.iterdir()), list(dict.fromkeys(lines))
