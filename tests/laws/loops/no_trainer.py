"""The style of the `no_trainer` scripts: a causal language model with `accelerator.accumulate`."""

import json
import math

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from synthetic import VOCAB_SIZE, seeded, text
from torch.utils.data import DataLoader
from tqdm.auto import tqdm
from transformers import LlamaConfig, LlamaForCausalLM, default_data_collator, get_scheduler

EPOCHS = 4
ACCUMULATION = 2


def blocks(num, seed):
    return [{"input_ids": row, "labels": row} for row in text(num * 8, seed).view(num, 8).tolist()]


def main():
    accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATION)
    set_seed(0)
    config = LlamaConfig(
        vocab_size=VOCAB_SIZE,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    model = LlamaForCausalLM(config)
    train_loader = DataLoader(
        blocks(216, 0), 12, shuffle=True, collate_fn=default_data_collator, generator=seeded()
    )
    eval_loader = DataLoader(blocks(36, 1), 12, collate_fn=default_data_collator)
    groups = [
        {"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": 0.01},
        {"params": [p for p in model.parameters() if p.ndim == 1], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, lr=0.005)
    max_steps = EPOCHS * math.ceil(len(train_loader) / ACCUMULATION)
    scheduler = get_scheduler("linear", optimizer, 0, max_steps)
    model, optimizer, train_loader, eval_loader, scheduler = accelerator.prepare(
        model, optimizer, train_loader, eval_loader, scheduler
    )

    bar = tqdm(range(max_steps), disable=not accelerator.is_local_main_process)
    completed_steps = 0
    for epoch in range(EPOCHS):
        model.train()
        total_loss = 0
        for batch in train_loader:
            with accelerator.accumulate(model):
                outputs = model(**batch)
                loss = outputs.loss
                total_loss += loss.detach().float()
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                bar.update(1)
                completed_steps += 1
            if completed_steps >= max_steps:
                break

        model.eval()
        losses = []
        for batch in eval_loader:
            with torch.no_grad():
                losses.append(accelerator.gather_for_metrics(model(**batch).loss.repeat(12)))
        perplexity = math.exp(torch.cat(losses).mean())
        train_loss = total_loss.item() / len(train_loader)
        accelerator.print(
            f"epoch {epoch}, step {completed_steps}: loss {train_loss:.4f}, ppl {perplexity:.3f}"
        )

    accelerator.wait_for_everyone()
    accelerator.unwrap_model(model).save_pretrained(
        "output", is_main_process=accelerator.is_main_process
    )
    if accelerator.is_main_process:
        with open("output/all_results.json", "w") as file:
            json.dump({"perplexity": perplexity}, file)


if __name__ == "__main__":
    main()
