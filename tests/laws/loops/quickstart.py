"""The style of PyTorch's quickstart: two functions, and totals divided by the dataset's length."""

import torch
from synthetic import images
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
NUM_TRAIN = 400

torch.manual_seed(0)
device = "cuda" if torch.cuda.is_available() else "cpu"
print(f"Training on {device}")
train_loader = DataLoader(images(NUM_TRAIN, 0), batch_size=32)
test_loader = DataLoader(images(NUM_TRAIN // 5, 1), batch_size=32)


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.flatten = nn.Flatten()
        self.layers = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 4))

    def forward(self, x):
        return self.layers(self.flatten(x))


def train(loader, model, loss_fn, optimizer):
    size = len(loader.dataset)
    model.train()
    correct = 0
    for batch, (x, y) in enumerate(loader):
        x, y = x.to(device), y.to(device)
        logits = model(x)
        loss = loss_fn(logits, y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        correct += (logits.argmax(1) == y).float().sum().item()
        if batch % 5 == 0:
            print(f"loss {loss.item():>7f} after {(batch + 1) * len(x):>5d} of {size:>5d}")
    print(f"train accuracy {100 * correct / size:.1f}%")


def evaluate(loader, model, loss_fn):
    model.eval()
    total_loss, correct = 0, 0
    with torch.no_grad():
        for x, y in loader:
            x, y = x.to(device), y.to(device)
            logits = model(x)
            total_loss += loss_fn(logits, y).item()
            correct += (logits.argmax(1) == y).float().sum().item()
    accuracy = correct / len(loader.dataset)
    print(f"test accuracy {100 * accuracy:.1f}%, mean loss {total_loss / len(loader):>8f}")


model = Classifier().to(device)
loss_fn = nn.CrossEntropyLoss()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
me = coterie.join()
model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

for t in me.epochs(EPOCHS):
    print(f"Epoch {t + 1}\n----------")
    train(train_loader, model, loss_fn, optimizer)
    evaluate(test_loader, model, loss_fn)
if me.is_first:
    torch.save(model.state_dict(), "model.pth")
print("Done")
