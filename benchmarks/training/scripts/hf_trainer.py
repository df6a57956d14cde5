"""Trains a small Llama with transformers.Trainer, alone or under torchrun or Coterie."""

import os
import sys

import mine
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

GLOBAL_BATCH = 84  # divides into three equal parts, and into parts of 4 : 2 : 1


def collate(samples):
    tokens_BT = torch.stack([inputs for inputs, _ in samples])
    return {"input_ids": tokens_BT, "labels": tokens_BT}


torch.manual_seed(0)
sizes = {"hidden_size": 128, "intermediate_size": 384, "num_attention_heads": 4}
model = LlamaForCausalLM(LlamaConfig(vocab_size=128, num_hidden_layers=4, **sizes))
arguments = TrainingArguments(
    sys.argv[1],
    per_device_train_batch_size=GLOBAL_BATCH // int(os.environ.get("WORLD_SIZE", "1")),
    use_cpu=True,  # without it, the ranks of torchrun train separately on a machine without GPUs
    ddp_find_unused_parameters=False,
    save_strategy="no",
    report_to="none",
)
Trainer(model, arguments, train_dataset=mine.dataset, data_collator=collate).train()
