"""The style of CLIP: two encoders, a learned temperature, and the batch as the negatives."""

import math

import torch
import torch.nn.functional as F
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import coterie

EPOCHS = 4


class DualEncoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.image_encoder = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 16))
        self.text_encoder = nn.Linear(24, 16)
        self.logit_scale = nn.Parameter(torch.tensor(math.log(5.0)))

    def forward(self, image, caption):
        image_features = F.normalize(self.image_encoder(image), dim=-1)
        text_features = F.normalize(self.text_encoder(caption), dim=-1)
        return self.logit_scale.exp() * image_features @ text_features.T


torch.manual_seed(0)
pictures = vectors(400, 0).tensors[0]
captions = pictures[:, :24] + 0.5 * torch.randn(400, 24)
loader = DataLoader(
    TensorDataset(pictures, captions), 32, shuffle=True, drop_last=True, generator=seeded()
)
model = DualEncoder()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003, weight_decay=0.1)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)

for epoch in me.epochs(EPOCHS):
    total_loss = 0.0
    for image, caption in loader:
        logits = model(image, caption)
        labels = torch.arange(len(logits), device=logits.device)
        loss = (F.cross_entropy(logits, labels) + F.cross_entropy(logits.T, labels)) / 2
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        with torch.no_grad():
            model.logit_scale.clamp_(0, math.log(100))
        total_loss += loss.item()
    scale = model.logit_scale.exp().item()
    print(f"epoch {epoch}: loss {total_loss / len(loader):.4f}, scale {scale:.4f}")

if me.is_first:
    torch.save(model.state_dict(), "clip.pt")
