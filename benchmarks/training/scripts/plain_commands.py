"""Do the work of a short `coterie finetune` or `coterie chat` with only transformers and PEFT.

Each objective takes one step on two records, evaluates two other records before and after it, and
saves the adapter and the optimizer. The arguments are the objective, the model and the teacher.
"""

import json
import sys
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

GROUP_SIZE = 4
NEW_TOKENS = 16
SAMPLE_TOKENS = 48
TOP_K = 20

objective, name, teacher_name = sys.argv[1:]
tokenizer = AutoTokenizer.from_pretrained(name, padding_side="left")


def prompt_of(question):
    messages = [{"role": "user", "content": question}]
    return tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]


def generate(prompts, num_tokens, **options):
    inputs = tokenizer.pad({"input_ids": prompts}, return_tensors="pt")
    rows = model.generate(**inputs, max_new_tokens=num_tokens, **options)[:, -num_tokens:].tolist()
    return [*zip(prompts, rows, strict=True)]


def logprobs_of(module, prompt, response):
    """Run one example at a time, which on a CPU is faster than padding."""
    logits = module(torch.tensor([prompt + response[:-1]]), logits_to_keep=len(response)).logits
    return logits[0].log_softmax(1)


def picked(prompt, response):
    return logprobs_of(model, prompt, response)[range(len(response)), response]


def sft(records, is_training):
    if not is_training:
        print(tokenizer.decode(generate([records[0][0]], SAMPLE_TOKENS)[0][1]))
    return -torch.cat([picked(prompt, chosen) for prompt, chosen, _ in records]).mean()


def dpo(records, is_training):
    def margins():
        return torch.stack([picked(p, a).sum() - picked(p, b).sum() for p, a, b in records])

    with torch.no_grad(), model.disable_adapter():
        reference = margins()
    return -torch.nn.functional.logsigmoid(0.1 * (margins() - reference)).mean()


def grpo(records, is_training):
    prompts = [each[0] for each in records for _ in range(GROUP_SIZE if is_training else 1)]
    episodes = generate(prompts, NEW_TOKENS, do_sample=is_training)
    rewards = torch.tensor([float(len(tokenizer.decode(each))) for _, each in episodes])
    if not is_training:
        return rewards.mean()
    groups = rewards.view(-1, GROUP_SIZE)
    advantages = (groups - groups.mean(1, keepdim=True)).flatten()
    return -(advantages * torch.stack([picked(*each).mean() for each in episodes])).mean()


def distillation(records, is_training):
    losses = []
    for episode in generate([each[0] for each in records], NEW_TOKENS, do_sample=is_training):
        with torch.no_grad():
            top = logprobs_of(teacher, *episode).topk(TOP_K)
        own = logprobs_of(model, *episode).gather(1, top.indices)
        losses.append((top.values.exp() * (top.values - own)).sum(1))
    return torch.cat(losses).mean()


def read(file):
    for record in map(json.loads, Path(file).read_text().splitlines()):
        texts = (record[key] + tokenizer.eos_token for key in ("chosen", "rejected"))
        yield prompt_of(record["prompt"]), *tokenizer([*texts])["input_ids"]


if objective.startswith("chat"):
    model = AutoModelForCausalLM.from_pretrained(name)
    print(tokenizer.decode(generate([prompt_of("Hello")], 1)[0][1]))
    sys.exit()

from peft import LoraConfig, get_peft_model  # noqa: E402

train, validation = [*read("pairs.jsonl")], [*read("held_out_pairs.jsonl")]
rank = 8 if objective in ("sft", "dpo") else 4
base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
model = get_peft_model(base, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear"))
if objective == "distillation":
    teacher = AutoModelForCausalLM.from_pretrained(teacher_name, dtype=torch.float32)
loss_of = {"sft": sft, "dpo": dpo, "grpo": grpo, "distillation": distillation}[objective]
optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad])
if objective != "dpo":  # Its start is the reference, which the last evaluation scores.
    with torch.no_grad():
        print(float(loss_of(validation, is_training=False)))
loss_of(train[:2], is_training=True).backward()
torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
optimizer.step()
with torch.no_grad():
    print(float(loss_of(validation, is_training=False)))
model.save_pretrained("adapter")
torch.save(optimizer.state_dict(), "adapter/optimizer.pt")
