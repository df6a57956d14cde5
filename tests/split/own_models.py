"""Models that name their list of blocks, and data for them."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.data import TensorDataset


class Tagger(nn.Module):
    """It has a padding mask, tied and frozen weights, a buffer, and a path around its blocks."""

    def __init__(self, dropout=0.0):
        super().__init__()
        self.embedding, self.head = nn.Embedding(1100, 16), nn.Linear(16, 1100)
        self.head.weight = self.embedding.weight
        layer = nn.TransformerEncoderLayer(16, 2, 1024, dropout, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 3)
        self.register_buffer("positions", torch.randn(5, 16))
        for parameter in self.parameters():
            parameter.data.normal_(std=0.2)
        self.encoder.layers[1].linear1.requires_grad_(False)

    def forward(self, tokens):
        embedded = self.embedding(tokens) + self.positions
        hidden = self.encoder(embedded, src_key_padding_mask=tokens == 0)
        return self.head(hidden + embedded).transpose(1, 2)


def tagged():
    tokens = torch.randint(1, 6, (10, 5), generator=torch.Generator().manual_seed(0))
    tokens[::2, 3:] = 0
    labels = tokens.masked_fill(tokens == 0, -100)
    labels[3] = -100
    return TensorDataset(tokens, labels)


class Augmented:
    def __len__(self):
        return 10

    def __getitem__(self, index):
        tokens, labels = tagged()[index]
        return tokens * torch.randint(1, 3, (5,)), labels


def confidence(logits, labels):
    return logits.softmax(1).gather(1, labels.clamp_min(0)[:, None])[:, 0][labels > 0].mean()


def perceptron(width=8, depth=1):
    layers = [nn.Flatten(), nn.Linear(4, width), nn.BatchNorm1d(width).eval()]
    for _ in range(depth):
        layers += [nn.LeakyReLU(inplace=True), nn.Linear(width, width)]
    return nn.Sequential(*layers, nn.Linear(width, 2))


def points():
    inputs = torch.randn(10, 2, 2, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, (inputs[:, 0, 0] > 0).long())


class _Block(nn.Linear):
    penalty = 0.0

    def forward(self, hidden, condition=0.0):
        self.penalty = self.weight.sum()
        return super().forward(hidden) + condition


class Flawed(nn.Module):
    """Each flaw would give a wrong result if the blocks were on different agents."""

    def __init__(self, flaw):
        super().__init__()
        self.flaw, self.stem = flaw, nn.BatchNorm1d(4) if flaw == "batch norm" else nn.Linear(4, 4)
        self.layers = nn.ModuleList(_Block(4, 4) for _ in range(3))
        if flaw == "shared":
            self.layers[2].weight = self.layers[0].weight
        if flaw == "buffer":
            self.register_buffer("count", torch.zeros(()))

    def forward(self, inputs):
        states = [self.stem(inputs.flatten(1))]
        for layer in self.layers:
            hidden = layer(states[-1], states[0] if self.flaw == "condition" else 0.0)
            states.append(hidden + states[-1] if self.flaw == "residual" else hidden)
        if self.flaw == "buffer":
            self.count += 1
        if self.flaw == "attribute" and self.training:
            return states[-1] * self.layers[0].penalty
        return states[-1] + states[1] if self.flaw == "skip" else states[-1]
