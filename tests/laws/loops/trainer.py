"""A `Trainer` script with `compute_metrics`, which loads and saves its best model at the end."""

import numpy as np
import torch
from synthetic import VOCAB_SIZE, sentences
from torch.nn.utils.rnn import pad_sequence
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    Trainer,
    TrainingArguments,
    set_seed,
)

EPOCHS = 4
NUM_TRAIN = 400


def records(num, seed):
    return [{"input_ids": tokens, "labels": label} for tokens, label in sentences(num, seed)]


def collate(examples):
    ids = pad_sequence([example["input_ids"] for example in examples], batch_first=True)
    labels = torch.tensor([example["labels"] for example in examples])
    return {"input_ids": ids, "attention_mask": (ids != 0).long(), "labels": labels}


def compute_metrics(prediction):
    logits, labels = prediction
    return {"accuracy": float(np.mean(logits.argmax(axis=-1) == labels))}


set_seed(0)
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
arguments = TrainingArguments(
    output_dir="results",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=32,
    per_device_eval_batch_size=32,
    learning_rate=0.003,
    weight_decay=0.01,
    eval_strategy="epoch",
    save_strategy="epoch",
    logging_steps=10,
    load_best_model_at_end=True,
    report_to="none",
)
trainer = Trainer(
    model=BertForSequenceClassification(config),
    args=arguments,
    train_dataset=records(NUM_TRAIN, 0),
    eval_dataset=records(NUM_TRAIN // 5, 1),
    data_collator=collate,
    compute_metrics=compute_metrics,
)
result = trainer.train()
print(f"{result.global_step} steps, mean loss {result.training_loss:.4f}")
metrics = trainer.evaluate()
print(f"final loss {metrics['eval_loss']:.4f}, accuracy {metrics['eval_accuracy']:.4f}")
trainer.save_model("best_model")
