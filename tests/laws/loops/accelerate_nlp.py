"""The style of Accelerate's NLP example: a small BERT, padded batches and a linear schedule."""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from synthetic import VOCAB_SIZE, seeded, sentences
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import BertConfig, BertForSequenceClassification, get_linear_schedule_with_warmup

EPOCHS = 4


def collate(examples):
    ids = pad_sequence([tokens for tokens, _ in examples], batch_first=True)
    labels = torch.tensor([label for _, label in examples])
    return {"input_ids": ids, "attention_mask": (ids != 0).long(), "labels": labels}


def main():
    accelerator = Accelerator()
    set_seed(42)
    train_loader = DataLoader(
        sentences(200, 0), 16, shuffle=True, collate_fn=collate, drop_last=True, generator=seeded()
    )
    eval_loader = DataLoader(sentences(50, 1), 32, collate_fn=collate)
    config = BertConfig(
        vocab_size=VOCAB_SIZE,
        hidden_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=32,
        max_position_embeddings=16,
        hidden_dropout_prob=0.0,
        attention_probs_dropout_prob=0.0,
    )
    model = BertForSequenceClassification(config).to(accelerator.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
    scheduler = get_linear_schedule_with_warmup(optimizer, 4, len(train_loader) * EPOCHS)
    model, optimizer, train_loader, eval_loader, scheduler = accelerator.prepare(
        model, optimizer, train_loader, eval_loader, scheduler
    )

    for epoch in range(EPOCHS):
        model.train()
        for batch in train_loader:
            outputs = model(**batch)
            accelerator.backward(outputs.loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

        model.eval()
        hits = []
        for batch in eval_loader:
            with torch.no_grad():
                predictions = model(**batch).logits.argmax(dim=-1)
            predictions, references = accelerator.gather_for_metrics((predictions, batch["labels"]))
            hits += (predictions == references).tolist()
        accelerator.print(f"epoch {epoch}: accuracy {sum(hits) / len(hits):.4f} of {len(hits)}")

    accelerator.wait_for_everyone()
    accelerator.save_model(model, "classifier")


if __name__ == "__main__":
    main()
