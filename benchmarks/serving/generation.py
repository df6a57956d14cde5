"""Compare the speed of Coterie's generation engine with transformers on the CPU.

Each client sends its own chat prompt, and receives a fixed number of greedily chosen tokens. The
times include reading the prompts, and no arm reuses a cached prefix. The arms take turns.

Coterie keeps the checkpoint's 16-bit weights and computes in float32. It is therefore compared with
`generate` in float32, whose tokens it must reproduce, and with `generate` in bfloat16, which reads
the same number of bytes. With eight clients, the baselines are `generate_batch` and eight calls of
`generate`.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from coterie.data.pretrained.model_files import download
from coterie.llm.chat.chat_prompt import render_prompt
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Request, Sampling
from coterie.serving.loading.load_engine import load_engine

MODELS = [f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M")]
QUESTIONS = [
    "Explain why the sky is blue.",
    "Write a short story about a lighthouse keeper who finds a message in a bottle.",
    "How do I bake bread?",
    "List the planets of the solar system, and say something about each of them.",
    "Write a Python function that merges two sorted lists.",
    "What should I see on a weekend in Lisbon?",
    "Describe how a bicycle's gears work, in words that a child would understand.",
    "Write a polite email that asks for a later deadline.",
]
COTERIE = "Coterie"

Prompts = list[list[int]]
Arm = Callable[[Prompts, int], Prompts]


def with_engine(engine: Engine, prompts: Prompts, num_tokens: int) -> Prompts:
    engine.reset()
    greedy = Sampling(temperature=0)
    requests = [Request(tuple(each), greedy, num_tokens, ignore_eos=True) for each in prompts]
    tokens: dict[int, list[int]] = {engine.add(request): [] for request in requests}
    while engine.num_requests:
        for number, output in engine.step():
            tokens[number].append(output.token)
    return list(tokens.values())


def with_generate(model: Any, prompts: Prompts, num_tokens: int) -> Prompts:
    options = {"do_sample": False, "max_new_tokens": num_tokens, "eos_token_id": None}
    with torch.inference_mode():
        inputs = [torch.tensor([prompt]) for prompt in prompts]
        # Without a mask, `generate` would hide the end-of-turn tokens, which also serve as padding.
        rows = [model.generate(x, attention_mask=torch.ones_like(x), **options)[0] for x in inputs]
    return [row[-num_tokens:].tolist() for row in rows]


def with_generate_batch(model: Any, prompts: Prompts, num_tokens: int) -> Prompts:
    import transformers

    config = transformers.GenerationConfig(
        do_sample=False, max_new_tokens=num_tokens, eos_token_id=-1
    )
    # By default it would size its buffers for all free memory, and spend its time on them.
    sizes = transformers.ContinuousBatchingConfig(num_blocks=32, max_batch_tokens=512)
    outputs = model.generate_batch(prompts, config, sizes, progress_bar=False)
    return [output.generated_tokens for output in outputs.values()]


def load_arms(name: str) -> tuple[Prompts, dict[int, dict[str, Arm]]]:
    """Return the prompts, and the arms for each number of clients."""
    import transformers

    engine = load_engine(name, device="cpu", options=EngineOptions(speculates=False))
    load = partial(transformers.AutoModelForCausalLM.from_pretrained, download(name))
    full, half = load(dtype=torch.float32), load(dtype=torch.bfloat16)
    both = {
        COTERIE: partial(with_engine, engine),
        "generate, float32": partial(with_generate, full),
    }
    arms = {
        1: {**both, "generate, bfloat16": partial(with_generate, half)},
        8: {**both, "generate_batch, float32": partial(with_generate_batch, full)},
    }
    chats = ([{"role": "user", "content": question}] for question in QUESTIONS)
    return [render_prompt(engine.tokenizer, chat) for chat in chats], arms


def measure(name: str, args: argparse.Namespace) -> Iterator[Row]:
    all_prompts, all_arms = load_arms(name)
    for num_clients in args.clients:
        prompts, arms = all_prompts[:num_clients], all_arms[num_clients]
        for arm in arms.values():
            arm([prompts[0][:4]], 2)
        for repeat in range(args.repeats):
            progress(f"{name}, {num_clients} clients, turn {repeat + 1}")
            seconds, tokens = {}, {}
            for label in list(arms)[:: -1 if repeat % 2 else 1]:
                start_s = args.clock()
                tokens[label] = arms[label](prompts, args.tokens)
                seconds[label] = args.clock() - start_s
                assert [len(each) for each in tokens[label]] == [args.tokens] * num_clients, label
            for label, elapsed_s in seconds.items():
                yield {
                    **{"model": name.rpartition("/")[2], "clients": num_clients, "arm": label},
                    "tokens/s": num_clients * args.tokens / elapsed_s,
                    "Coterie's speed-up": elapsed_s / seconds[COTERIE],
                    "same tokens": tokens[label] == tokens[COTERIE],
                }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--models", nargs="+", default=MODELS, help="names on the Hub")
    parser.add_argument("--clients", nargs="+", type=int, choices=(1, 8), default=[1, 8])
    parser.add_argument("--tokens", type=int, default=128, help="the length of each response")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--quick", action="store_true", help="one model, 48 tokens and two turns")
    parser.add_argument(
        "--cpu-time",
        dest="clock",
        action="store_const",
        const=time.process_time,
        default=time.perf_counter,
        help="measure CPU time, for a busy machine and one thread",
    )
    args = parser.parse_args()
    if args.quick:
        args.models, args.tokens, args.repeats = args.models[:1], 48, 2
    results = Results(args, [])
    for name in [] if args.show else args.models:
        results.add(measure(name, args))
    print_table("Generated tokens per second", results.measured, by="model clients arm")


if __name__ == "__main__":
    main()
