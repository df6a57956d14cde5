"""A student learns from the labels and from the softened predictions of a frozen teacher."""

import torch
import torch.nn.functional as F
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
TEMPERATURE = 2.0
ALPHA = 0.25

torch.manual_seed(0)
train_set = vectors(400, 0)
loader = DataLoader(train_set, batch_size=32, shuffle=True, generator=seeded())
test_x, test_y = vectors(80, 1).tensors

# Least squares stand in for the download of a trained teacher.
teacher = nn.Linear(64, 4, bias=False)
features, labels = train_set.tensors
with torch.no_grad():
    targets = 4.0 * F.one_hot(labels)
    teacher.weight.copy_(torch.linalg.solve(features.T @ features, features.T @ targets).T)
teacher.eval()

student = nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 4))
optimizer = torch.optim.Adam(student.parameters(), lr=0.005)
me = coterie.join()
student, optimizer, loader = me.prepare(student, optimizer, loader)

for epoch in me.epochs(EPOCHS):
    totals = {"soft": 0.0, "hard": 0.0}
    for x, y in loader:
        optimizer.zero_grad()
        with torch.no_grad():
            soft_targets = F.softmax(teacher(x) / TEMPERATURE, dim=-1)
        logits = student(x)
        log_probs = F.log_softmax(logits / TEMPERATURE, dim=-1)
        soft = F.kl_div(log_probs, soft_targets, reduction="batchmean") * TEMPERATURE**2
        hard = F.cross_entropy(logits, y)
        (ALPHA * soft + (1 - ALPHA) * hard).backward()
        optimizer.step()
        totals["soft"] += soft.item()
        totals["hard"] += hard.item()
    print(f"epoch {epoch}:", {name: round(sum_ / len(loader), 4) for name, sum_ in totals.items()})

with torch.no_grad():
    for name, net in [("teacher", teacher), ("student", student)]:
        print(f"{name} accuracy {(net(test_x).argmax(1) == test_y).float().mean():.4f}")
if me.is_first:
    torch.save(student.state_dict(), "student.pt")
