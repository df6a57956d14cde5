"""A recurrent language model with truncated backpropagation, whose state crosses the batches."""

import math

import torch
from synthetic import VOCAB_SIZE, text
from torch import nn
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
BATCH_SIZE = 12
BPTT = 8


class WordModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Embedding(VOCAB_SIZE, 16)
        self.rnn = nn.LSTM(16, 16)
        self.decoder = nn.Linear(16, VOCAB_SIZE)

    def forward(self, tokens, hidden):
        output, hidden = self.rnn(self.encoder(tokens), hidden)
        return self.decoder(output).view(-1, VOCAB_SIZE), hidden

    def init_hidden(self, batch_size):
        return torch.zeros(1, batch_size, 16), torch.zeros(1, batch_size, 16)


def windows(tokens):
    """Order the windows so that each row of a batch continues that row of the batch before."""
    streams = tokens.view(BATCH_SIZE, -1)
    starts = range(0, streams.size(1) - BPTT, BPTT)
    return [(row[i : i + BPTT], row[i + 1 : i + 1 + BPTT]) for i in starts for row in streams]


def train(epoch):
    model.train()
    total_loss = 0.0
    hidden = model.init_hidden(BATCH_SIZE)
    for batch, (data, targets) in enumerate(train_loader, 1):
        model.zero_grad()
        hidden = tuple(state.detach() for state in hidden)
        output, hidden = model(data.t(), hidden)
        loss = criterion(output, targets.t().reshape(-1))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.25)
        optimizer.step()
        total_loss += loss.item()
        if batch % 6 == 0:
            mean = total_loss / 6
            print(f"| epoch {epoch} | batch {batch} | loss {mean:.3f} | ppl {math.exp(mean):.2f}")
            total_loss = 0.0


def evaluate():
    model.eval()
    total_loss = 0.0
    hidden = model.init_hidden(BATCH_SIZE)
    with torch.no_grad():
        for data, targets in val_loader:
            output, hidden = model(data.t(), hidden)
            total_loss += criterion(output, targets.t().reshape(-1)).item()
    return total_loss / len(val_loader)


torch.manual_seed(1111)
train_loader = DataLoader(windows(text(BATCH_SIZE * (13 * BPTT + 1), 0)), BATCH_SIZE)
val_loader = DataLoader(windows(text(BATCH_SIZE * (3 * BPTT + 1), 1)), BATCH_SIZE)
model = WordModel()
criterion = nn.CrossEntropyLoss()
optimizer = torch.optim.SGD(model.parameters(), lr=2.0)
me = coterie.join()
model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

best_val_loss = None
for epoch in me.epochs(EPOCHS):
    train(epoch + 1)
    val_loss = evaluate()
    print(f"| end of epoch {epoch + 1} | validation loss {val_loss:.3f}")
    if not best_val_loss or val_loss < best_val_loss:
        best_val_loss = val_loss
        if me.is_first:
            with open("best.pt", "wb") as file:
                torch.save(model.state_dict(), file)
    else:
        optimizer.param_groups[0]["lr"] /= 4
