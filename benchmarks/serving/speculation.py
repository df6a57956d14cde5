"""Compare speculative with plain decoding, for a model that is split over slow links. Needs root.

The sides take turns on the same server and agents. Any two hosts are one round trip apart, and each
may use all cores. With `--stages 0`, the server holds the whole model.

One client asks for a corrected or changed copy of a text, or for free text. Each repeat has another
prompt. Tokens per second are counted from the first token to the last.
"""

from __future__ import annotations

import argparse
import itertools
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.serving.split_generation import ALL_CORES, COTERIE, Server, model_folder
from benchmarks.testbed import Bed, Host
from benchmarks.testbed.isolated import isolated_bed
from coterie.machine.compute.memory_limit import parse_size

WARM_UP_TOKENS = 8
COUNTERS = ("drafted", "accepted")
PROMPTS = {
    "editing": (
        "Correct the spelling in this text, and return the whole text.\n\nThe town library will "
        "close for repairs on the first Monday of March. During that time, readers can return "
        "their books at the post ofice, which is open from nine to five. The roof has leaked since "
        "last winter, and several shelves of old maps were damaged by water. Workers will also "
        "replace the windows and instal a lift beside the main stairs. The council expects the "
        "work to take six weeks, and no fines will be charged untill the building opens again. "
        "Children's reading hours move to the school hall on Saturday mornings.",
        "Rename the variable `total` to `cost` in this function, and return the whole function.\n\n"
        "def invoice(items, tax_rate, discount=0):\n    total = 0\n    for item in items:\n"
        "        if item.quantity < 0:\n            raise ValueError('negative quantity')\n"
        "        total += item.price * item.quantity\n    if discount:\n"
        "        total -= min(discount, total)\n    tax = round(total * tax_rate, 2)\n"
        "    return {'net': total, 'tax': tax, 'count': len(items)}",
        "Replace Tuesday with Friday in this message, and return the whole message.\n\nDear team, "
        "our next planning meeting is on Tuesday at ten in the large room on the second floor. "
        "Please bring your estimates for the spring release and a list of the problems that "
        "customers have reported. If you cannot come on Tuesday, send your notes to the office by "
        "noon on the day before. We will start with the budget, continue with the schedule, and "
        "leave half an hour for questions. Lunch will be served afterwards in the kitchen, so tell "
        "us about any allergies. The minutes will be sent to everyone on Tuesday evening.",
    ),
    "free text": (
        "Write a long story about a lighthouse keeper.",
        "Explain in detail why the seasons change.",
        "Give detailed advice to someone who is starting a vegetable garden.",
    ),
}


def start(bed: Bed, agents: list[str], switch: Path, args: argparse.Namespace) -> Server:
    serve = [sys.executable, "-m", "benchmarks.serving.switched_server", str(switch), "serve"]
    serve += ["--bits", str(args.bits)] if args.bits else []
    serve += ["--draft", str(model_folder(args.draft))] if args.draft else []
    server = Server(bed, "server", model_folder(args.model), switch.parent, len(agents), serve)
    for name in agents:
        command = [*COTERIE, *server.join_arguments(name, args.memory)]
        bed.run(name, command, ALL_CORES, subprocess.DEVNULL)
    if agents:
        progress(server.wait_for("The plan is .*"))
    return server


def compare(server: Server, switch: Path, turn: int, num_tokens: int, temperature: float) -> Row:
    before = {name: server.metric(f"coterie_{name}_tokens_total") for name in COUNTERS}
    responses = {}
    for speculates in (False, True)[:: -1 if turn % 2 else 1]:
        switch.unlink(missing_ok=True)
        if speculates:
            switch.touch()
        responses[speculates] = server.stream(num_tokens, temperature)
        if len(responses[speculates].tokens) != num_tokens:
            raise SystemExit(f"A response has ended before its {num_tokens} tokens.")
    plain, fast = responses[False], responses[True]
    progress(repr("".join(fast.tokens)))
    return {
        "plain tokens/s": plain.tokens_per_s,
        "speculative tokens/s": fast.tokens_per_s,
        "speed-up": fast.tokens_per_s / plain.tokens_per_s,
        **{name: server.metric(f"coterie_{name}_tokens_total") - n for name, n in before.items()},
        "same tokens": fast.tokens == plain.tokens,
    }


def measure(args: argparse.Namespace, folder: Path) -> Iterator[Row]:
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(model_folder(args.model))
    agents, switch = [f"agent-{number}" for number in range(args.stages)], folder / "speculates"
    link = {"mbit": args.mbit, "delay_s": args.round_trip_ms / 4000}
    with isolated_bed([Host(name, **link) for name in ("server", *agents)]) as bed:
        server = start(bed, agents, switch, args)
        with bed.inside():
            switch.touch()
            server.stream(WARM_UP_TOKENS)
            for turn, task in itertools.product(range(args.repeats), args.tasks):
                text = PROMPTS[task][turn % len(PROMPTS[task])]
                server.prompt = tokenizer.apply_chat_template(
                    [{"role": "user", "content": text}], add_generation_prompt=True
                )["input_ids"]
                num_tokens = args.editing_tokens if task == "editing" else args.free_tokens
                yield {"task": task, **compare(server, switch, turn, num_tokens, args.temperature)}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--draft", help="a draft model for the speculative side")
    parser.add_argument("--bits", type=int)
    parser.add_argument("--tasks", nargs="+", choices=PROMPTS, default=list(PROMPTS))
    parser.add_argument("--stages", type=int, default=3)
    parser.add_argument("--memory", type=parse_size, default="2.5GB", help="of each agent")
    parser.add_argument("--round-trip-ms", type=float, default=40)
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--editing-tokens", type=int, default=96, help="the length of a response")
    parser.add_argument("--free-tokens", type=int, default=96, help="the same for free text")
    parser.add_argument("--temperature", type=float, default=0)
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        with tempfile.TemporaryDirectory() as folder:
            results.add(measure(args, Path(folder)))
    print_table("Speculative against plain decoding", results.measured, "task")


if __name__ == "__main__":
    main()
