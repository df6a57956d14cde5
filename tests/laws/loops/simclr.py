"""The style of SimCLR: two views in one forward pass, and a mask built for the batch size."""

import torch
import torch.nn.functional as F
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader, Dataset

import coterie

EPOCHS = 4
BATCH_SIZE = 32


class TwoViews(Dataset):
    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        x, label = self.samples[index]
        return [x + 0.5 * x.roll(1), x + 0.5 * x.flip(0)], label


class NTXent(nn.Module):
    def __init__(self, batch_size, temperature):
        super().__init__()
        self.temperature = temperature
        self.register_buffer("is_self", torch.eye(2 * batch_size, dtype=torch.bool))
        self.register_buffer("partners", torch.arange(2 * batch_size).roll(batch_size))

    def forward(self, features):
        features = F.normalize(features, dim=1)
        similarity = (features @ features.T / self.temperature).masked_fill(self.is_self, -1e9)
        return F.cross_entropy(similarity, self.partners)


torch.manual_seed(0)
loader = DataLoader(
    TwoViews(vectors(400, 0)), BATCH_SIZE, shuffle=True, drop_last=True, generator=seeded()
)
encoder = nn.Sequential(nn.Linear(64, 32), nn.ReLU())
model = nn.Sequential(encoder, nn.Linear(32, 16))
criterion = NTXent(BATCH_SIZE, temperature=0.5)
optimizer = torch.optim.Adam(model.parameters(), 0.002, weight_decay=1e-4)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=EPOCHS)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)

for epoch in me.epochs(EPOCHS):
    total_loss, total_num = 0.0, 0
    for views, _ in loader:
        loss = criterion(model(torch.cat(views, dim=0)))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total_num += BATCH_SIZE
        total_loss += loss.item() * BATCH_SIZE
    scheduler.step()
    print(f"epoch {epoch}: loss {total_loss / total_num:.4f} on {total_num} pairs")

if me.is_first:
    torch.save(encoder.state_dict(), "encoder.pt")
