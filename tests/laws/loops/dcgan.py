"""The style of the DCGAN tutorial: two models in turns, and two backward passes for one step."""

import torch
from synthetic import images, seeded
from torch import nn, optim
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
NOISE_SIZE = 8

torch.manual_seed(999)
loader = DataLoader(images(400, 0), batch_size=32, shuffle=True, generator=seeded())
net_g = nn.Sequential(
    nn.ConvTranspose2d(NOISE_SIZE, 8, 4, bias=False),
    nn.BatchNorm2d(8),
    nn.ReLU(True),
    nn.ConvTranspose2d(8, 1, 4, 2, 1, bias=False),
    nn.Tanh(),
)
net_d = nn.Sequential(
    nn.Conv2d(1, 8, 4, 2, 1, bias=False),
    nn.LeakyReLU(0.2, inplace=True),
    nn.Conv2d(8, 1, 4, bias=False),
    nn.Sigmoid(),
)
criterion = nn.BCELoss()
fixed_noise = torch.randn(4, NOISE_SIZE, 1, 1)
optimizer_d = optim.Adam(net_d.parameters(), lr=0.0002, betas=(0.5, 0.999))
optimizer_g = optim.Adam(net_g.parameters(), lr=0.0002, betas=(0.5, 0.999))
me = coterie.join()
net_g, net_d, optimizer_g, optimizer_d, loader = me.prepare(
    net_g, net_d, optimizer_g, optimizer_d, loader
)

g_losses, d_losses = [], []
iters = 0
for epoch in me.epochs(EPOCHS):
    for i, data in enumerate(loader):
        real = data[0].tanh()
        size = real.size(0)
        label = torch.full((size,), 1.0)

        net_d.zero_grad()
        output = net_d(real).view(-1)
        error_real = criterion(output, label)
        error_real.backward()
        d_real = output.mean().item()
        fake = net_g(torch.randn(size, NOISE_SIZE, 1, 1))
        label.fill_(0.0)
        error_fake = criterion(net_d(fake.detach()).view(-1), label)
        error_fake.backward()
        error_d = error_real + error_fake
        optimizer_d.step()

        net_g.zero_grad()
        label.fill_(1.0)
        error_g = criterion(net_d(fake).view(-1), label)
        error_g.backward()
        optimizer_g.step()

        g_losses.append(error_g.item())
        d_losses.append(error_d.item())
        if i % 6 == 0:
            print(f"[{epoch}][{i}] D {error_d.item():.4f} G {error_g.item():.4f} D(x) {d_real:.4f}")
        iters += 1

print(f"{iters} iterations")
if me.is_first:
    with torch.no_grad():
        torch.save({"fake": net_g(fixed_noise), "g": g_losses, "d": d_losses}, "results.pt")
    torch.save(net_g.state_dict(), "generator.pt")
