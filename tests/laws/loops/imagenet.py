"""The style of the ImageNet example: meters, batch normalisation and a copied best checkpoint."""

import shutil

import torch
from synthetic import images, seeded
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
NUM_TRAIN = 400

best_top1 = 0


class AverageMeter:
    def __init__(self, name):
        self.name = name
        self.val = self.sum = self.count = self.avg = 0

    def update(self, val, n=1):
        self.val = val
        self.sum += val * n
        self.count += n
        self.avg = self.sum / self.count

    def __str__(self):
        return f"{self.name} {self.avg:.4f}"


def top_k(output, target, ks):
    with torch.no_grad():
        hits = output.topk(max(ks), dim=1).indices.eq(target.unsqueeze(1))
        return [hits[:, :k].float().sum().mul_(100.0 / target.size(0)) for k in ks]


def train(loader, model, criterion, optimizer, epoch):
    losses, top1, top2 = AverageMeter("loss"), AverageMeter("top-1"), AverageMeter("top-2")
    model.train()
    for i, (inputs, target) in enumerate(loader):
        output = model(inputs)
        loss = criterion(output, target)
        acc1, acc2 = top_k(output, target, (1, 2))
        losses.update(loss.item(), inputs.size(0))
        top1.update(acc1, inputs.size(0))
        top2.update(acc2, inputs.size(0))

        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if i % 6 == 0:
            print(f"[{epoch}][{i + 1}/{len(loader)}]", losses, top1, top2, f"seen {losses.count}")


def validate(loader, model):
    top1 = AverageMeter("top-1")
    model.eval()
    with torch.no_grad():
        for inputs, target in loader:
            top1.update(top_k(model(inputs), target, (1,))[0], inputs.size(0))
    print(" * validation", top1)
    return top1.avg


def main():
    global best_top1
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Conv2d(1, 8, 3, bias=False),
        nn.BatchNorm2d(8),
        nn.ReLU(inplace=True),
        nn.Flatten(),
        nn.Linear(288, 4),
    )
    criterion = nn.CrossEntropyLoss()
    optimizer = torch.optim.SGD(model.parameters(), 0.005, momentum=0.9, weight_decay=1e-4)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.1)
    train_loader = DataLoader(images(NUM_TRAIN, 0), batch_size=32, shuffle=True, generator=seeded())
    val_loader = DataLoader(images(NUM_TRAIN // 5, 1), batch_size=32)
    me = coterie.join()
    model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

    for epoch in me.epochs(EPOCHS):
        train(train_loader, model, criterion, optimizer, epoch)
        top1 = validate(val_loader, model)
        scheduler.step()
        is_best = top1 > best_top1
        best_top1 = max(top1, best_top1)
        if me.is_first:
            state = {
                "epoch": epoch + 1,
                "state_dict": model.state_dict(),
                "best_top1": best_top1,
                "optimizer": optimizer.state_dict(),
                "scheduler": scheduler.state_dict(),
            }
            torch.save(state, "checkpoint.pth")
            if is_best:
                shutil.copyfile("checkpoint.pth", "best.pth")


if __name__ == "__main__":
    main()
