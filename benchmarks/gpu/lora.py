"""Compare the modelled time and the memory of `coterie finetune` with those of TRL's SFTTrainer.

Needs g++, transformers, peft, trl, and GSM8K and Self-Instruct in COTERIE_DATA.

A modelled time is no measurement. It comes from the prices of the emulated GPU, whose README states
their limits. Both sides train LoRA of rank 8 on all linear layers, with 8 chats in a step. A chat
has one to four turns from the two data sets. The figures are those of the second of two epochs,
in which neither side saves or evaluates.

The models have real shapes and no real weights. TRL runs with its defaults, and with each of the
settings that need no compiler and may be its best. Its fused loss is priced as on a real card.
"""

from __future__ import annotations

import json
import random
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.gpu.measure import CARDS, OutOfMemory, run_on_card

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
SELF_INSTRUCT = "https://github.com/yizhongw/self-instruct/raw/main/data/seed_tasks.jsonl"
NUM_CHATS = 64
BATCH = 8
MAX_TOKENS = 1024  # TRL would cut longer chats.
SIZES = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers")
SIZES += ("num_attention_heads", "num_key_value_heads", "head_dim")
MODELS = {  # SmolLM2-135M, Llama 3.2 3B, and Qwen3-0.6B, for which nothing was tuned
    "135M": ("llama", (49152, 576, 1536, 30, 9, 3, 64)),
    "3B": ("llama", (128256, 3072, 8192, 28, 24, 8, 128)),
    "0.6B": ("qwen3", (151936, 1024, 3072, 28, 16, 8, 128)),
}
# The tags let TRL skip the loss of prompts, as Coterie does.
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}{{ '\\n' }}{% if m.role == 'assistant' %}"
    "{% generation %}{{ m.content }}<|im_end|>{% endgeneration %}{% else %}{{ m.content }}"
    "<|im_end|>{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant{{ '\\n' }}{% endif %}"
)
LAYOUTS = {
    "grouped": {"train_sampling_strategy": "group_by_length"},
    "packed": {"packing": True, "per_device_train_batch_size": 3},  # about 8 chats
    "packed, accumulated": {
        "packing": True,
        "per_device_train_batch_size": 1,
        "gradient_accumulation_steps": 3,
    },
    "one by one": {"per_device_train_batch_size": 1, "gradient_accumulation_steps": BATCH},
}


def save_model(folder: Path, name: str, tokenizer: Any) -> None:
    """Write a model whose weights are a hole in a sparse file."""
    import torch
    import transformers

    kind, sizes = MODELS[name]
    options = {"tie_word_embeddings": True, "dtype": "bfloat16", "eos_token_id": 2}
    options |= {"max_position_embeddings": 8192, **dict(zip(SIZES, sizes, strict=True))}
    config = transformers.AutoConfig.for_model(kind, **options)
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(config)
    config.architectures = [type(model).__name__]
    config.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    index = {}
    size_bytes = 0
    for key, weight in model.named_parameters():
        offsets = [size_bytes, size_bytes + weight.nbytes]
        index[key] = {"dtype": "BF16", "shape": [*weight.shape], "data_offsets": offsets}
        size_bytes += weight.nbytes
    header = json.dumps(index).encode()
    header += b" " * (-len(header) % 8)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(struct.pack("<Q", len(header)) + header)
        file.truncate(file.tell() + size_bytes)


def save_chats(path: Path, tokenizer: Any, seed: int) -> None:
    with data_file("gsm8k/train.jsonl", GSM8K).open() as lines:
        problems = [(each["question"], each["answer"]) for each in map(json.loads, lines)]
    with data_file("self-instruct/seed_tasks.jsonl", SELF_INSTRUCT).open() as lines:
        tasks = [(each["instruction"], each["instances"][0]) for each in map(json.loads, lines)]
    instructions = [(f"{text}\n{case['input']}".strip(), case["output"]) for text, case in tasks]
    rng = random.Random(seed)
    chats = []
    while len(chats) < NUM_CHATS:
        messages = []
        for question, answer in rng.sample(rng.choice([problems, instructions]), rng.randint(1, 4)):
            messages.append({"role": "user", "content": question})
            messages.append({"role": "assistant", "content": answer})
        if len(tokenizer.apply_chat_template(messages)["input_ids"]) <= MAX_TOKENS:
            chats.append(json.dumps({"messages": messages}))
    path.write_text("\n".join(chats))


def peer_settings(card: str) -> Iterator[tuple[str, dict[str, Any]]]:
    yield "TRL, defaults", {}
    halved = {"model_init_kwargs": {"dtype": "float16" if card == "T4" else "bfloat16"}}
    yield "TRL, defaults in 16 bits", halved  # for a model that does not fit in float32
    tuned = halved | {
        "assistant_only_loss": True,
        "logging_nan_inf_filter": False,
        "accelerator_config": {"non_blocking": True},
    }
    for name, layout in LAYOUTS.items():
        yield f"TRL, {name}", tuned | layout | {"activation_checkpointing": False}
    yield "TRL, grouped, recomputed", tuned | LAYOUTS["grouped"]


def commands_for(model: str, card: str) -> dict[str, list[object]]:
    own = [Path(sys.executable).with_name("coterie"), "finetune", f"./{model}", "chats.jsonl"]
    own += ["--epochs", 2, "--validation", 0, "--no-compare", "--name", f"on-{card}"]
    own += ["--set", "checkpoint_every_s=3600", "--set", "score_every=2"]
    peer = [sys.executable, Path(__file__).with_name("lora_peer.py"), model, "chats.jsonl"]
    return {"Coterie": own} | {name: [*peer, json.dumps(s)] for name, s in peer_settings(card)}


def measure(folder: Path, model: str, card: str, sides: list[str]) -> Iterator[Row]:
    commands = commands_for(model, card)
    num_steps = NUM_CHATS // BATCH
    for side in sides:
        command = commands[side]
        progress(f"{model} on the {card} with {side}")
        try:
            [step] = run_on_card(command, folder, card, num_steps if side == "Coterie" else None)
        except OutOfMemory:
            continue
        step["modelled_ms"] *= step.pop("steps") / num_steps  # Packed steps have other sizes.
        yield {"model": model, "card": card, "side": side, **step}


def comparisons(rows: list[Row]) -> Iterator[Row]:
    for own in select(rows, side="Coterie"):
        case = {key: own[key] for key in ("model", "card", "seed")}
        peers = [row for row in select(rows, **case) if row["side"] != "Coterie"]
        if not peers:
            continue
        best = min(peers, key=lambda row: row["modelled_ms"])
        usual_ms = [row["modelled_ms"] for row in peers if "defaults" in row["side"]]
        yield case | {
            "against the defaults": usual_ms[0] / own["modelled_ms"] if usual_ms else None,
            "against the best": best["modelled_ms"] / own["modelled_ms"],
            "memory, relative to the best": own["peak_mib"] / best["peak_mib"],
            "the best": best["side"],
        }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--cards", nargs="+", choices=CARDS, default=CARDS)
    sides = [*commands_for("", CARDS[0])]
    parser.add_argument("--sides", nargs="+", choices=sides, default=sides)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="of the chats")
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        import transformers

        tokenizer = transformers.AutoTokenizer.from_pretrained(TOKENIZER, chat_template=TEMPLATE)
        for seed in args.seeds:
            for model in args.models:
                with TemporaryDirectory() as name:
                    save_model(Path(name, model), model, tokenizer)
                    save_chats(Path(name, "chats.jsonl"), tokenizer, seed)
                    for card in args.cards:
                        rows = measure(Path(name), model, card, args.sides)
                        results.add({"seed": seed, **row} for row in rows)
    columns = ["modelled_ms", "busy_share", "launches", "waits", "stalls", "peak_mib"]
    print_table("A step of 8 chats, modelled", results.measured, "model card side", columns)
    print_table("Coterie's modelled speed", comparisons(results.measured), "model card")


if __name__ == "__main__":
    main()
