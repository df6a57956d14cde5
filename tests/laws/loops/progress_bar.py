"""A loop inside `tqdm`, with running totals, a global step and a schedule that follows steps."""

import torch
import torch.nn.functional as F
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader
from tqdm import tqdm

import coterie

EPOCHS = 4
NUM_TRAIN = 400

torch.manual_seed(0)
loader = DataLoader(vectors(NUM_TRAIN, 0), batch_size=32, shuffle=True, generator=seeded())
model = nn.Sequential(nn.Linear(64, 32), nn.GELU(), nn.Linear(32, 4))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.OneCycleLR(
    optimizer, max_lr=0.003, epochs=EPOCHS, steps_per_epoch=len(loader)
)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)

global_step = 0
smoothed = None
for epoch in me.epochs(EPOCHS):
    total_loss, correct, total = 0.0, 0, 0
    bar = tqdm(enumerate(loader), total=len(loader), desc=f"Epoch {epoch}", leave=False)
    for i, (x, y) in bar:
        logits = model(x)
        loss = F.cross_entropy(logits, y)
        optimizer.zero_grad(set_to_none=True)
        loss.backward()
        optimizer.step()
        scheduler.step()

        global_step += 1
        total_loss += loss.item()
        total += y.size(0)
        correct += logits.argmax(1).eq(y).sum().item()
        smoothed = loss.item() if smoothed is None else 0.9 * smoothed + 0.1 * loss.item()
        bar.set_postfix(loss=total_loss / (i + 1), acc=correct / total)
    print(f"step {global_step}: loss {total_loss / len(loader):.4f}, smoothed {smoothed:.4f}")
    print(f"correct {correct}/{total}, next rate {scheduler.get_last_lr()[0]:.2e}")

torch.save(model.state_dict(), "model.pt")
