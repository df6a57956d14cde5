"""The style of the MNIST example: argparse, `nll_loss`, Adadelta and `StepLR`."""

import argparse

import torch
import torch.nn.functional as F
from synthetic import images, seeded
from torch import nn, optim
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
NUM_TRAIN = 400


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 8, 3)
        self.fc1 = nn.Linear(72, 32)
        self.fc2 = nn.Linear(32, 4)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.conv(x)), 2).flatten(1)
        return F.log_softmax(self.fc2(F.relu(self.fc1(x))), dim=1)


def train(args, model, loader, optimizer, epoch):
    model.train()
    for batch_idx, (data, target) in enumerate(loader):
        optimizer.zero_grad()
        loss = F.nll_loss(model(data), target)
        loss.backward()
        optimizer.step()
        if batch_idx % args.log_interval == 0:
            position = f"{batch_idx * len(data)}/{len(loader.dataset)}"
            percent = 100.0 * batch_idx / len(loader)
            print(f"Epoch {epoch} at {position} ({percent:.0f}%)\tloss {loss.item():.6f}")


def evaluate(model, loader):
    model.eval()
    test_loss = 0
    correct = 0
    with torch.no_grad():
        for data, target in loader:
            output = model(data)
            test_loss += F.nll_loss(output, target, reduction="sum").item()
            pred = output.argmax(dim=1, keepdim=True)
            correct += pred.eq(target.view_as(pred)).sum().item()
    size = len(loader.dataset)
    print(f"\nTest loss {test_loss / size:.4f}, correct {correct}/{size}\n")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=EPOCHS)
    parser.add_argument("--lr", type=float, default=1.0)
    parser.add_argument("--gamma", type=float, default=0.7)
    parser.add_argument("--log-interval", type=int, default=5)
    args = parser.parse_args()
    torch.manual_seed(1)

    train_loader = DataLoader(images(NUM_TRAIN, 0), batch_size=32, shuffle=True, generator=seeded())
    test_loader = DataLoader(images(NUM_TRAIN // 5, 1), batch_size=1000)
    model = Net()
    optimizer = optim.Adadelta(model.parameters(), lr=args.lr)
    scheduler = StepLR(optimizer, step_size=1, gamma=args.gamma)
    me = coterie.join()
    model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

    for epoch in me.epochs(args.epochs):
        train(args, model, train_loader, optimizer, epoch + 1)
        evaluate(model, test_loader)
        scheduler.step()
    if me.is_first:
        torch.save(model.state_dict(), "cnn.pt")


if __name__ == "__main__":
    main()
