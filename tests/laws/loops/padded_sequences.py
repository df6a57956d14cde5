"""A sentiment classifier: a collate function pads the sentences, and an LSTM reads them packed."""

import torch
from synthetic import VOCAB_SIZE, seeded, sentences
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import DataLoader

import coterie

EPOCHS = 4
NUM_TRAIN = 400


def collate(batch):
    texts, labels = zip(*batch, strict=True)
    lengths = torch.tensor([len(text) for text in texts])
    return pad_sequence(texts, batch_first=True), lengths, torch.tensor(labels, dtype=torch.float)


class Sentiment(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCAB_SIZE, 8, padding_idx=0)
        self.lstm = nn.LSTM(8, 16, batch_first=True)
        self.fc = nn.Linear(16, 1)

    def forward(self, text, lengths):
        embedded = self.embedding(text)
        packed = pack_padded_sequence(embedded, lengths.cpu(), True, enforce_sorted=False)
        _, (hidden, _) = self.lstm(packed)
        return self.fc(hidden[-1]).squeeze(1)


def binary_accuracy(logits, labels):
    hits = (torch.round(torch.sigmoid(logits)) == labels).float()
    return hits.sum() / len(hits)


def train(model, loader, optimizer, criterion):
    epoch_loss, epoch_acc = 0, 0
    model.train()
    for text, lengths, labels in loader:
        optimizer.zero_grad()
        logits = model(text, lengths)
        loss = criterion(logits, labels)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        epoch_loss += loss.item()
        epoch_acc += binary_accuracy(logits, labels).item()
    return epoch_loss / len(loader), epoch_acc / len(loader)


@torch.no_grad()
def evaluate(model, loader, criterion):
    model.eval()
    return sum(criterion(model(x, n), y).item() for x, n, y in loader) / len(loader)


torch.manual_seed(1234)
train_loader = DataLoader(
    sentences(NUM_TRAIN, 0), batch_size=32, shuffle=True, collate_fn=collate, generator=seeded()
)
valid_loader = DataLoader(sentences(NUM_TRAIN // 5, 1), batch_size=32, collate_fn=collate)
model = Sentiment()
optimizer = torch.optim.Adam(model.parameters(), lr=0.005)
criterion = nn.BCEWithLogitsLoss()
me = coterie.join()
model, optimizer, train_loader = me.prepare(model, optimizer, train_loader)

best_valid_loss = float("inf")
for epoch in me.epochs(EPOCHS):
    train_loss, train_acc = train(model, train_loader, optimizer, criterion)
    valid_loss = evaluate(model, valid_loader, criterion)
    if valid_loss < best_valid_loss:
        best_valid_loss = valid_loss
        if me.is_first:
            torch.save(model.state_dict(), "best.pt")
    print(f"Epoch {epoch + 1:02} | train {train_loss:.4f}, {100 * train_acc:.2f}%")
    print(f"\tvalidation {valid_loss:.4f}")
