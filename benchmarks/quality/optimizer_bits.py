"""Compare the held-out loss of `coterie finetune --full` with an optimizer state in 8 and 32 bits.

Needs transformers, bitsandbytes, and GSM8K in COTERIE_DATA.

Both sides take the same steps on the same examples, with the kernels of this machine's device.
`pretrained` is a short fine-tuning of DistilGPT2 on the questions. `scratch` trains a small random
Llama on the answers for longer, so that rounding errors have time to add up.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, make_parser, print_table, progress

PRETRAINED = "distilbert/distilgpt2"
TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
OPTIONS = {
    "pretrained": ("--steps", 24, "--batch", 2, "--columns", "text=question", "--ignore", "answer"),
    "scratch": ("--steps", 300, "--batch", 2, "--lr", 2e-3),
}
NUM_TRAIN = 600
NUM_HELD_OUT = 32
VOCABULARY_SIZE = 512


def save_data(folder: Path) -> list[str]:
    """Write the training and the held-out examples, and return the texts of the former."""
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text(encoding="utf-8").splitlines()
    train, held_out = lines[:NUM_TRAIN], lines[-NUM_HELD_OUT:]
    (folder / "train.jsonl").write_text("\n".join(train), encoding="utf-8")
    (folder / "held_out.jsonl").write_text("\n".join(held_out), encoding="utf-8")
    return [text for line in train for text in json.loads(line).values()]


def save_random_llama(folder: Path, texts: list[str], seed: int) -> None:
    import torch
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(TOKENIZER)
    tokenizer.train_new_from_iterator(texts, VOCABULARY_SIZE).save_pretrained(folder)
    sizes = {"hidden_size": 96, "intermediate_size": 256, "num_attention_heads": 3}
    config = transformers.LlamaConfig(vocab_size=VOCABULARY_SIZE, num_hidden_layers=3, **sizes)
    torch.manual_seed(seed)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)


def held_out_loss(folder: Path, case: str, bits: int, seed: int) -> float:
    model = PRETRAINED if case == "pretrained" else "./random"
    command = [
        *(Path(sys.executable).with_name("coterie"), "finetune", model, "train.jsonl", "--full"),
        *("--validation", "held_out.jsonl", "--no-compare", "--json", *OPTIONS[case]),
        *("--set", f"task.optimizer_bits={bits}", "--set", f"seed={seed}"),
        *("--set", "checkpoint_every_s=3600"),
    ]
    output = subprocess.check_output([*map(str, command)], cwd=folder, text=True)
    return float(json.loads(output.splitlines()[-1])["metrics"]["test_loss"])


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--cases", nargs="+", choices=OPTIONS, default=[*OPTIONS])
    parser.add_argument("--bits", nargs="+", type=int, choices=[32, 8], default=[32, 8])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    args = parser.parse_args()
    results = Results(args, [])
    for case in () if args.show else args.cases:
        for seed in args.seeds:
            with TemporaryDirectory() as name:
                texts = save_data(Path(name))
                if case == "scratch":
                    save_random_llama(Path(name, "random"), texts, seed)
                for bits in args.bits:
                    progress(f"{case} with seed {seed} in {bits} bits")
                    loss = held_out_loss(Path(name), case, bits, seed)
                    results.add([{"case": case, "seed": seed, "bits": bits, "test_loss": loss}])
    print_table("The held-out loss", results.measured, "case seed bits", ["test_loss"])


if __name__ == "__main__":
    main()
