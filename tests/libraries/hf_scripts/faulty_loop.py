"""A hand-written loop for the model of `faulty.py`."""

import faulty
from common import OUT
from safetensors.torch import save_file
from torch.utils.data import DataLoader

import coterie

me = coterie.join()
loader = DataLoader(faulty.ROWS, faulty.BATCH, shuffle=True)
model, optimizer, loader = me.prepare(faulty.model, faulty.optimizer, loader, reduction="mean")
faulty.is_main = lambda: me.is_first
for _ in me.epochs(1):
    for batch in loader:
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
        faulty.scheduler.step()
if me.is_first:
    OUT.mkdir(exist_ok=True)
    save_file(faulty.model.state_dict(), OUT / "model.safetensors")
