"""The style of makemore: steps over an endless sampler, and targets that the loss ignores."""

import torch
import torch.nn.functional as F
from synthetic import VOCAB_SIZE, seeded, sentences
from torch import nn
from torch.utils.data import DataLoader, Dataset, RandomSampler

import coterie

MAX_STEPS = 50


class Names(Dataset):
    def __init__(self, num, seed):
        self.words = [word for word, _ in sentences(num, seed)]

    def __len__(self):
        return len(self.words)

    def __getitem__(self, index):
        word = self.words[index]
        x = F.pad(word, (1, 10 - len(word)))
        y = F.pad(F.pad(word, (0, 1)), (0, 10 - len(word)), value=-1)
        return x, y


class CharModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCAB_SIZE, 12)
        self.mlp = nn.Sequential(nn.Linear(12, 24), nn.Tanh(), nn.Linear(24, VOCAB_SIZE))

    def forward(self, idx, targets):
        logits = self.mlp(self.embedding(idx))
        return logits, F.cross_entropy(logits.flatten(0, 1), targets.flatten(), ignore_index=-1)


@torch.inference_mode()
def evaluate(model, dataset):
    model.eval()
    losses = [model(x, y)[1].item() for x, y in DataLoader(dataset, batch_size=50)]
    model.train()
    return torch.tensor(losses).mean().item()


torch.manual_seed(3407)
train_set, test_set = Names(300, 0), Names(100, 1)
sampler = RandomSampler(train_set, replacement=True, num_samples=int(1e10), generator=seeded())
loader = DataLoader(train_set, batch_size=32, sampler=sampler)
model = CharModel()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.005, weight_decay=0.01)
me = coterie.join()
model, optimizer, loader = me.prepare(model, optimizer, loader)

batches = iter(loader)
best_loss = None
step = 0
while True:
    x, y = next(batches)
    logits, loss = model(x, y)
    model.zero_grad(set_to_none=True)
    loss.backward()
    optimizer.step()

    if step % 5 == 0:
        print(f"step {step} | loss {loss.item():.4f}")
    if step > 0 and step % 15 == 0:
        test_loss = evaluate(model, test_set)
        print(f"step {step} | test loss {test_loss:.4f}")
        if best_loss is None or test_loss < best_loss:
            best_loss = test_loss
            if me.is_first:
                torch.save(model.state_dict(), "best.pt")
    step += 1
    if step >= MAX_STEPS:
        break
