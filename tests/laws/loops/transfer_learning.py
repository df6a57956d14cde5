"""The style of the transfer-learning tutorial: two phases, and a deep copy of the best weights."""

import copy

import torch
from synthetic import images, seeded
from torch import nn, optim
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
NUM_TRAIN = 400

torch.manual_seed(0)
datasets = {"train": images(NUM_TRAIN, 0), "val": images(NUM_TRAIN // 5, 1)}
loaders = {
    phase: DataLoader(dataset, batch_size=32, shuffle=True, generator=seeded())
    for phase, dataset in datasets.items()
}
sizes = {phase: len(dataset) for phase, dataset in datasets.items()}


def fit(model, criterion, optimizer, scheduler, num_epochs):
    best_weights = copy.deepcopy(model.state_dict())
    best_acc = 0.0
    for epoch in me.epochs(num_epochs):
        print(f"Epoch {epoch} of {num_epochs - 1}")
        for phase in ["train", "val"]:
            if phase == "train":
                model.train()
            else:
                model.eval()
            running_loss = 0.0
            running_corrects = 0
            for inputs, labels in loaders[phase]:
                optimizer.zero_grad()
                with torch.set_grad_enabled(phase == "train"):
                    outputs = model(inputs)
                    _, preds = torch.max(outputs, 1)
                    loss = criterion(outputs, labels)
                    if phase == "train":
                        loss.backward()
                        optimizer.step()
                running_loss += loss.item() * inputs.size(0)
                running_corrects += torch.sum(preds == labels.data)
            if phase == "train":
                scheduler.step()

            epoch_acc = running_corrects.double() / sizes[phase]
            print(f"{phase}: loss {running_loss / sizes[phase]:.4f}, accuracy {epoch_acc:.4f}")
            if phase == "val" and epoch_acc > best_acc:
                best_acc = epoch_acc
                best_weights = copy.deepcopy(model.state_dict())

    print(f"Highest validation accuracy: {best_acc:.4f}")
    model.load_state_dict(best_weights)
    return model


backbone = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.ReLU(), nn.Flatten())
model = nn.Sequential(backbone, nn.Linear(256, 4))
optimizer = optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
scheduler = optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.1)
me = coterie.join()
model, optimizer, loaders["train"] = me.prepare(model, optimizer, loaders["train"])

model = fit(model, nn.CrossEntropyLoss(), optimizer, scheduler, EPOCHS)
if me.is_first:
    torch.save(model.state_dict(), "best.pt")
