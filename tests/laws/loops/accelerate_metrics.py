"""An Accelerate loop with its own loss, which gathers the predictions of its training batches."""

import torch
import torch.nn.functional as F
from accelerate import Accelerator
from synthetic import images, seeded
from torch import nn
from torch.utils.data import DataLoader

EPOCHS = 4

torch.manual_seed(0)
accelerator = Accelerator()
train_set, eval_set = images(400, 0), images(80, 1)
train_loader = DataLoader(train_set, batch_size=32, shuffle=True, generator=seeded())
eval_loader = DataLoader(eval_set, batch_size=32)
model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(144, 4))
optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
model, optimizer, train_loader, eval_loader = accelerator.prepare(
    model, optimizer, train_loader, eval_loader
)

lowest = float("inf")
for epoch in range(EPOCHS):
    model.train()
    correct, total_loss = 0, 0.0
    for x, y in train_loader:
        logits = model(x)
        loss = F.cross_entropy(logits, y)
        accelerator.backward(loss)
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        predictions, labels = accelerator.gather_for_metrics((logits.argmax(-1), y))
        correct += (predictions == labels).sum().item()
        total_loss += accelerator.reduce(loss.detach(), "mean").item()

    model.eval()
    losses = []
    for x, y in eval_loader:
        with torch.no_grad():
            sample_losses = F.cross_entropy(model(x), y, reduction="none")
        losses.append(accelerator.gather_for_metrics(sample_losses))
    eval_loss = torch.cat(losses).mean().item()
    accelerator.print(
        f"epoch {epoch}: loss {total_loss / len(train_loader):.4f}, "
        f"accuracy {correct / len(train_set):.4f}, evaluation loss {eval_loss:.4f}"
    )
    if eval_loss < lowest:
        lowest = eval_loss
        accelerator.save(accelerator.get_state_dict(model), "best.pt")
