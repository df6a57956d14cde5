"""Check that SFT, DPO and GRPO continue each other exactly, in 16, 8 and 4 bits.

Needs transformers and peft. Each stage is a real run of one step on SmolLM2-135M-Instruct, and only
the first is given `bits`. A stage's first logits come from the shard that its agent builds, and the
last stage's final ones from `coterie.load`. For comparison, the adapter is also merged into the
weights, which are then rounded to the same bits. Each figure is the largest absolute difference.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

import coterie
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.post_training.tasks import STUDENT
from coterie.config.job import load_job
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.description import blocks_of
from coterie.llm.quantization.frozen import rounded
from coterie.llm.training.start_adapter import StartAdapter
from coterie.model_split import Shard
from coterie.split.training.language_model import ADAPTER, PretrainedSplit, spec_of

FACTS = {"Where is the Zorbo made?": "In Tromsville.", "What does the Zorbo cost?": "49 euros."}
PAIRS = [{"prompt": key, "chosen": text, "rejected": "No idea."} for key, text in FACTS.items()]
STAGES: dict[str, tuple[list[Row], Row]] = {
    "sft": ([{"prompt": key, "completion": text} for key, text in FACTS.items()], {}),
    "dpo": (PAIRS, {}),
    "grpo": (
        [{"prompt": key} for key in FACTS],
        {"reward": "regex:[A-M].*", "group_size": 4, "max_new_tokens": 3},
    ),
}
TOKENS_T = torch.arange(1000, 1016)


@torch.no_grad()
def first_logits(run: Path) -> Tensor:
    job = load_job(run / "job.yaml")
    spec = spec_of(job)
    source = ModelSource.of(spec, job.root)
    adapter = StartAdapter.of(spec, job.root)
    assert adapter is not None
    assert spec.bits is not None
    values = {**source.to_json(), ADAPTER: adapter.to_json()}
    whole = Shard(0, source.config["num_hidden_layers"], has_ends=True)
    shard = PretrainedSplit.build_shard(job, values, whole, spec.bits, "cpu")
    positions_T = torch.arange(len(TOKENS_T))
    return shard.logits(shard.run_blocks(shard.embed(TOKENS_T, positions_T), positions_T))


@torch.no_grad()
def final_logits(run: Path, bits: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the logits of a run, those without its adapter, and those after merging it."""
    model: Any = coterie.load(run, device="cpu")
    own = model(TOKENS_T[None]).logits
    with model.disable_adapter():
        base = model(TOKENS_T[None]).logits
    model = model.merge_and_unload()
    for weight in (p for block in blocks_of(model) for p in block.parameters() if p.ndim > 1):
        weight.copy_(weight.bfloat16() if bits == 16 else rounded(weight.data, bits))
    return own, base, model(TOKENS_T[None]).logits


def measure(args: argparse.Namespace) -> Iterator[Row]:
    for bits in args.bits:
        last: Path | None = None
        for name, (records, options) in STAGES.items():
            options = {**options, "validation": 0, "steps": 1, "agents": 1, "show": lambda _: None}
            result = coterie.finetune(
                last or STUDENT,
                records,
                name=f"{name}{bits}",
                bits=None if last else bits,
                **options,
            )
            assert result.exit_code == 0, result.summary
            if last:
                own, base, merged = final_logits(last, bits)
                others = {
                    "next stage": first_logits(result.folder),
                    "merged and rounded": merged,
                    "without the adapter": base,
                }
                row = {key: float((each - own).abs().max()) for key, each in others.items()}
                progress(f"{last.name} to {name}: {row}")
                yield {"case": f"{last.name} to {name}", **row}
            last = result.folder


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--bits", type=int, nargs="+", default=[4, 8, 16])
    args = parser.parse_args()
    results = Results(args, [])
    with TemporaryDirectory() as folder, chdir(folder):
        rows = [] if args.show else [*measure(args)]
    results.add(rows)
    print_table("Difference from the last stage's final logits", results.measured, "case")


if __name__ == "__main__":
    main()
