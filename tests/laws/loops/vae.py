"""A variational autoencoder, whose loss is a sum with a KL term, and whose model draws noise."""

import torch
import torch.nn.functional as F
from synthetic import images
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4


class VAE(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(64, 32), nn.ReLU())
        self.to_mean = nn.Linear(32, 4)
        self.to_logvar = nn.Linear(32, 4)
        self.decoder = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 64), nn.Sigmoid())

    def forward(self, x):
        hidden = self.encoder(x.view(-1, 64))
        mean, logvar = self.to_mean(hidden), self.to_logvar(hidden)
        z = mean + torch.randn_like(mean) * (logvar / 2).exp()
        return self.decoder(z), mean, logvar


def negative_elbo(reconstruction, x, mean, logvar):
    error = F.binary_cross_entropy(reconstruction, x.view(-1, 64), reduction="sum")
    kl = 0.5 * torch.sum(mean.pow(2) + logvar.exp() - logvar - 1)
    return error + kl


torch.manual_seed(1)
train_loader = DataLoader(images(400, 0), batch_size=32, shuffle=True)
test_loader = DataLoader(images(80, 1), batch_size=32)
model = VAE()
optimizer = torch.optim.Adam(model.parameters(), lr=0.002)
me = coterie.join()
model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

for epoch in me.epochs(EPOCHS):
    model.train()
    train_loss = 0
    for batch_idx, (data, _) in enumerate(train_loader):
        data = (data > 0).float()
        optimizer.zero_grad()
        reconstruction, mean, logvar = model(data)
        loss = negative_elbo(reconstruction, data, mean, logvar)
        loss.backward()
        train_loss += loss.item()
        optimizer.step()
        if batch_idx % 6 == 0:
            print(f"epoch {epoch}, batch {batch_idx}: loss {loss.item() / len(data):.4f}")
    print(f"==> epoch {epoch}: mean loss {train_loss / len(train_loader.dataset):.4f}")

    model.eval()
    test_loss = 0
    with torch.no_grad():
        for data, _ in test_loader:
            data = (data > 0).float()
            reconstruction, mean, logvar = model(data)
            test_loss += negative_elbo(reconstruction, data, mean, logvar).item()
        if me.is_first:
            torch.save(model.decoder(torch.randn(8, 4)), f"samples_{epoch}.pt")
    print(f"==> test loss {test_loss / len(test_loader.dataset):.4f}")
