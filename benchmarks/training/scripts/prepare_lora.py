"""Prepare LoRA fine-tuning on GSM8K without Coterie, and print when training could begin."""

import json
import sys
import time
from pathlib import Path


def main(name: str, data: str) -> None:
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(name)
    roles = {"question": "user", "answer": "assistant"}
    for record in map(json.loads, Path(data).read_text().splitlines()):
        tokenizer.apply_chat_template([{"role": roles[k], "content": record[k]} for k in roles])
    base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    model = get_peft_model(base, LoraConfig(target_modules="all-linear"))
    torch.optim.AdamW(model.parameters())
    print(time.time())


if __name__ == "__main__":
    main(*sys.argv[1:])
