"""Train LoRA adapters in your own loop. Agents exchange only the adapters.

python examples/11_lora.py
coterie run --agents 2 examples/11_lora.py --epochs 1
"""

from __future__ import annotations

import argparse
import inspect

import datasets
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

import coterie

BLOCK = 32  # characters per sample
TEXT = inspect.getsource(argparse)[:20_000]  # needs no download


def train_set() -> datasets.Dataset:
    """Return blocks of characters. A causal language model uses its inputs as labels."""
    ids = [min(ord(character), 127) for character in TEXT]
    blocks = [ids[at : at + BLOCK] for at in range(0, len(ids) - BLOCK, BLOCK)]
    return datasets.Dataset.from_dict({"input_ids": blocks, "labels": blocks}).with_format("torch")


def adapted() -> PeftModel:
    """Build a frozen GPT-2 with adapters of rank 4."""
    torch.manual_seed(0)  # all agents should build the same frozen weights
    config = GPT2Config(
        vocab_size=128,
        n_positions=BLOCK,
        n_embd=64,
        n_layer=2,
        n_head=4,
        bos_token_id=0,
        eos_token_id=0,
    )
    adapters = LoraConfig(r=4, target_modules=["c_attn", "c_proj"], fan_in_fan_out=True)
    return get_peft_model(GPT2LMHeadModel(config), adapters)


def main(num_epochs: int) -> None:
    model = adapted()
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=0.01)
    loader = DataLoader(train_set(), batch_size=32, shuffle=True)

    me = coterie.join()
    model, optimizer, loader = me.prepare(model, optimizer, loader)
    num_trained, num_all = (sum(p.numel() for p in ps) for ps in (trained, model.parameters()))
    me.print(f"{num_trained:,} of {num_all:,} parameters are trained and exchanged")
    for epoch in me.epochs(num_epochs):
        for batch in loader:
            loss = model(**batch).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            me.report_loss(loss)
        me.print(f"epoch {epoch}: loss {loss.item():.3f}")
    if me.is_first:
        model.save_pretrained("adapters")  # in PEFT's format


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=3)
    main(parser.parse_args().epochs)
