"""The style of the CIFAR tutorial: a running loss that is printed and reset every few batches."""

import torch
import torch.nn.functional as F
from synthetic import images, seeded
from torch import nn, optim
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
NUM_TRAIN = 400

torch.manual_seed(0)
trainloader = DataLoader(images(NUM_TRAIN, 0), batch_size=32, shuffle=True, generator=seeded())
testloader = DataLoader(images(NUM_TRAIN // 5, 1), batch_size=32)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 6, 3)
        self.pool = nn.MaxPool2d(2)
        self.hidden = nn.Linear(6 * 3 * 3, 24)
        self.out = nn.Linear(24, 4)

    def forward(self, x):
        x = torch.flatten(self.pool(F.relu(self.conv(x))), 1)
        return self.out(F.relu(self.hidden(x)))


net = Net()
criterion = nn.CrossEntropyLoss()
optimizer = optim.SGD(net.parameters(), lr=0.02, momentum=0.9)
me = coterie.join()
net, optimizer, trainloader = me.prepare(net, optimizer, trainloader)

for epoch in me.epochs(EPOCHS):
    running_loss = 0.0
    for i, data in enumerate(trainloader):
        inputs, labels = data
        optimizer.zero_grad()
        loss = criterion(net(inputs), labels)
        loss.backward()
        optimizer.step()

        running_loss += loss.item()
        if i % 6 == 5:
            print(f"epoch {epoch + 1}, batch {i + 1:4d}: loss {running_loss / 6:.4f}")
            running_loss = 0.0

print("Training has finished")
if me.is_first:
    torch.save(net.state_dict(), "./net.pth")

correct = 0
total = 0
with torch.no_grad():
    for inputs, labels in testloader:
        _, predicted = torch.max(net(inputs), 1)
        total += labels.size(0)
        correct += (predicted == labels).sum().item()
print(f"On {total} test images, accuracy: {100 * correct // total} %")
