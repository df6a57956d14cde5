"""A denoising model. The loop draws times and noise, and keeps a moving average of the weights."""

import copy

import torch
import torch.nn.functional as F
from synthetic import seeded, vectors
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
TIMESTEPS = 20


class Denoiser(nn.Module):
    def __init__(self):
        super().__init__()
        self.time = nn.Embedding(TIMESTEPS, 48)
        self.down = nn.Linear(64, 48)
        self.up = nn.Linear(48, 64)

    def forward(self, x, t):
        return self.up(F.silu(self.down(x) + self.time(t)))


def add_noise(x, t, noise):
    kept = alpha_bar[t].unsqueeze(1)
    return kept.sqrt() * x + (1 - kept).sqrt() * noise


torch.manual_seed(0)
alpha_bar = torch.cumprod(1 - torch.linspace(0.02, 0.4, TIMESTEPS), dim=0)
loader = DataLoader(vectors(400, 0), batch_size=32, shuffle=True, generator=seeded())
val_x = vectors(80, 1).tensors[0]
val_t, val_noise = torch.arange(80) % TIMESTEPS, torch.randn(80, 64)
model = Denoiser()
ema_model = copy.deepcopy(model).requires_grad_(False)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)

global_step = 0
for epoch in me.epochs(EPOCHS):
    losses = []
    for x, _ in loader:
        t = torch.randint(TIMESTEPS, (x.shape[0],), device=x.device)
        noise = torch.randn_like(x)
        loss = F.mse_loss(model(add_noise(x, t, noise), t), noise)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        with torch.no_grad():
            for average, current in zip(ema_model.parameters(), model.parameters(), strict=True):
                average.lerp_(current, 0.1)
        losses.append(loss.detach())
        global_step += 1

    ema_loss = F.mse_loss(ema_model(add_noise(val_x, val_t, val_noise), val_t), val_noise)
    mean = torch.stack(losses).mean()
    print(f"epoch {epoch}, step {global_step}: loss {mean:.4f}, averaged model {ema_loss:.4f}")

if me.is_first:
    torch.save({"model": model.state_dict(), "ema": ema_model.state_dict()}, "diffusion.pt")
