"""The style of nanoGPT: `get_batch`, a loss inside the model, and a learning rate set by hand."""

import math
import os

import torch
import torch.nn.functional as F
from synthetic import VOCAB_SIZE, text
from torch import nn

import coterie

max_iters = 50
eval_interval = 10
warmup_iters = 5
batch_size = 24
block_size = 8
learning_rate = 0.005

torch.manual_seed(1337)
splits = {"train": text(4000, 0), "val": text(800, 1)}


def get_batch(split):
    data = splits[split]
    starts = torch.randint(len(data) - block_size, (batch_size,))
    rows = torch.stack([data[start : start + block_size + 1] for start in starts])
    return rows[:, :-1].contiguous(), rows[:, 1:].contiguous()


class GPT(nn.Module):
    def __init__(self, width=16, num_heads=2):
        super().__init__()
        self.num_heads = num_heads
        self.tokens = nn.Embedding(VOCAB_SIZE, width)
        self.positions = nn.Embedding(block_size, width)
        self.norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.mlp = nn.Sequential(nn.Linear(width, 32), nn.GELU(), nn.Linear(32, width))
        self.head = nn.Linear(width, VOCAB_SIZE, bias=False)

    def forward(self, idx, targets=None):
        b, t = idx.shape
        x = self.tokens(idx) + self.positions(torch.arange(t, device=idx.device))
        q, k, v = self.qkv(self.norm(x)).view(b, t, 3, self.num_heads, -1).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + attended.transpose(1, 2).reshape(b, t, -1)
        logits = self.head(x + self.mlp(x))
        if targets is None:
            return logits, None
        return logits, F.cross_entropy(logits.view(b * t, -1), targets.view(-1), ignore_index=-1)


@torch.no_grad()
def estimate_loss():
    model.eval()
    means = {}
    for split in splits:
        means[split] = torch.stack([model(*get_batch(split))[1] for _ in range(3)]).mean()
    model.train()
    return means


def get_lr(it):
    if it < warmup_iters:
        return learning_rate * (it + 1) / warmup_iters
    progress = (it - warmup_iters) / (max_iters - warmup_iters)
    return learning_rate * (0.55 + 0.45 * math.cos(math.pi * progress))


model = GPT()
optimizer = torch.optim.AdamW(model.parameters(), learning_rate, betas=(0.9, 0.95))
me = coterie.join()
model, optimizer, get_batch = me.prepare(model, optimizer, me.batches(get_batch, batch_size))
os.makedirs("out", exist_ok=True)

iter_num = 0
best_val_loss = 1e9
x, y = get_batch("train")
while True:
    for group in optimizer.param_groups:
        group["lr"] = get_lr(iter_num)
    if iter_num % eval_interval == 0 and me.is_first:
        losses = estimate_loss()
        print(f"step {iter_num}: train {losses['train']:.4f}, validation {losses['val']:.4f}")
        if losses["val"] < best_val_loss:
            best_val_loss = losses["val"]
            checkpoint = {"model": model.state_dict(), "step": iter_num, "loss": best_val_loss}
            torch.save(checkpoint, os.path.join("out", "best.pt"))

    logits, loss = model(x, y)
    x, y = get_batch("train")
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    if iter_num % 5 == 0:
        print(f"iteration {iter_num}: loss {loss.item():.4f}")
    iter_num += 1
    if iter_num > max_iters:
        break
