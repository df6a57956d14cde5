"""Measure batching and the reuse of a conversation's history for a hybrid model on the CPU.

The default model has random 16-bit weights and the shape of a Qwen 3.5 with 750 million parameters,
in which three of four blocks are recurrent. The same requests are computed together, one at a time,
and by `generate` in float32. The times include reading the prompts, and the arms take turns.
"""

from __future__ import annotations

import argparse
import copy
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.serving.generation import Prompts, with_engine, with_generate
from coterie.data.pretrained.model_files import download
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Request, Sampling

SHAPE = {
    **{"vocab_size": 248_320, "hidden_size": 1024, "intermediate_size": 3584},
    **{"num_hidden_layers": 24, "num_attention_heads": 8, "num_key_value_heads": 2},
    **{"head_dim": 256, "linear_num_key_heads": 16, "linear_num_value_heads": 16},
    "tie_word_embeddings": True,
}
PROMPT_TOKENS, HISTORY_TOKENS, MESSAGE_TOKENS = 8, 1000, 20
REWRITTEN_TOKENS = 4  # that the template removes from the end of the first prompt
TOGETHER = "Coterie, together"


def load(name: str | None) -> tuple[Any, Any]:
    import tokenizers
    import transformers

    auto = transformers.AutoModelForCausalLM
    if name is not None:
        folder = download(name)
        return auto.from_pretrained(folder), transformers.AutoTokenizer.from_pretrained(folder)
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model("qwen3_5_text", **SHAPE)
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel({"<end>": 0}, "<end>"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<end>")
    return auto.from_config(config).bfloat16().eval(), tokenizer


def random_tokens(length: int, seed: int) -> list[int]:
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(100, 10_000, (length,), generator=generator).tolist()


def one_at_a_time(engine: Engine, prompts: Prompts, num_tokens: int) -> Prompts:
    return [with_engine(engine, [prompt], num_tokens)[0] for prompt in prompts]


def measure_batching(engine: Engine, reference: Any, args: argparse.Namespace) -> Iterator[Row]:
    prompts = [random_tokens(PROMPT_TOKENS, seed) for seed in range(args.clients)]
    arms = {
        TOGETHER: partial(with_engine, engine),
        "Coterie, one at a time": partial(one_at_a_time, engine),
        "generate, float32": partial(with_generate, reference),
    }
    for repeat in range(args.repeats):
        progress(f"{args.clients} requests, turn {repeat + 1}")
        seconds, tokens = {}, {}
        for label in list(arms)[:: -1 if repeat % 2 else 1]:
            start_s = args.clock()
            tokens[label] = arms[label](prompts, args.tokens)
            seconds[label] = args.clock() - start_s
        for label, elapsed_s in seconds.items():
            yield {
                **{"arm": label, "tokens/s": args.clients * args.tokens / elapsed_s},
                "speed-up of batching": elapsed_s / seconds[TOGETHER],
                "same tokens": tokens[label] == tokens[TOGETHER],
            }


def measure_turns(engine: Engine, args: argparse.Namespace) -> Iterator[Row]:
    first = random_tokens(HISTORY_TOKENS, 0)
    second = first[:-REWRITTEN_TOKENS] + random_tokens(MESSAGE_TOKENS, 1)
    engine.reset()
    for turn, prompt in enumerate((first, second), 1):
        start_s = args.clock()
        (output,) = engine.stream(Request(tuple(prompt), Sampling(temperature=0), max_tokens=1))
        yield {
            **{"turn": turn, "prompt tokens": len(prompt)},
            "computed tokens": len(prompt) - output.num_cached_tokens,
            "seconds": args.clock() - start_s,
        }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--model", help="a folder, or a name on the Hub")
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--tokens", type=int, default=32, help="the length of each response")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument(
        "--cpu-time",
        dest="clock",
        action="store_const",
        const=time.process_time,
        default=time.perf_counter,
        help="measure CPU time, for a busy machine and one thread",
    )
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        model, tokenizer = load(args.model)
        reference = copy.deepcopy(model).float()
        engine = Engine(model, tokenizer, EngineOptions(speculates=False))
        results.add(measure_batching(engine, reference, args))
        results.add(measure_turns(engine, args))
    for title, key in ("Generated tokens per second", "arm"), ("Time to the first token", "turn"):
        print_table(title, [row for row in results.measured if key in row], by=key)


if __name__ == "__main__":
    main()
