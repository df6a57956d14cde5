"""Compare speculative with plain decoding, for a model that is split over slow links. Needs root.

Each side has its own server and agents, and the sides take turns. Any two hosts are one round trip
apart, and each may use all cores. With `--stages 0`, each server holds the whole model.

One client asks for a corrected or changed copy of a text, or for free text. Each repeat has another
prompt. Tokens per second are counted from the first token to the last.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import transformers

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.serving.split_generation import ALL_CORES, COTERIE, Server, model_folder
from benchmarks.testbed import Bed, Host
from benchmarks.testbed.isolated import isolated_bed
from coterie.machine.memory_limit import parse_size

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


def start(bed: Bed, side: str, folder: Path, args: argparse.Namespace) -> Server:
    options = ["--bits", str(args.bits)] if args.bits else []
    if side == "plain":
        options.append("--no-speculation")
    elif args.draft:
        options += ["--draft", str(model_folder(args.draft))]
    server = Server(bed, side, model_folder(args.model), folder, args.stages, options)
    for name in agent_names(side, args):
        command = [*COTERIE, *server.join_arguments(name, args.memory)]
        bed.run(name, command, ALL_CORES, subprocess.DEVNULL)
    if args.stages:  # The agents measure their speed, so the other side must not start yet.
        progress(server.wait_for("The plan is .*"))
    return server


def agent_names(side: str, args: argparse.Namespace) -> list[str]:
    return [f"{side}-{number}" for number in range(args.stages)]


def compare(plain: Server, fast: Server, turn: int, args: argparse.Namespace) -> Row:
    before = {name: fast.metric(f"coterie_{name}_tokens_total") for name in COUNTERS}
    order = (plain, fast)[:: -1 if turn % 2 else 1]
    responses = {server: server.stream(args.tokens, args.temperature) for server in order}
    if any(len(each.tokens) != args.tokens for each in responses.values()):
        raise SystemExit(f"A response has ended before its {args.tokens} tokens.")
    progress(repr("".join(responses[fast].tokens)))
    return {
        "plain tokens/s": responses[plain].tokens_per_s,
        "speculative tokens/s": responses[fast].tokens_per_s,
        "speed-up": responses[fast].tokens_per_s / responses[plain].tokens_per_s,
        **{name: fast.metric(f"coterie_{name}_tokens_total") - n for name, n in before.items()},
        "same tokens": responses[fast].tokens == responses[plain].tokens,
    }


def measure(args: argparse.Namespace, folder: Path) -> Iterator[Row]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_folder(args.model))
    sides = ("plain", "fast")
    names = [name for side in sides for name in (side, *agent_names(side, args))]
    hosts = [Host(name, mbit=args.mbit, delay_s=args.round_trip_ms / 4000) for name in names]
    with isolated_bed(hosts) as bed:
        plain, fast = (start(bed, side, folder, args) for side in sides)
        with bed.inside():
            for server in (plain, fast):
                server.stream(WARM_UP_TOKENS)
            for turn in range(args.repeats):
                for task in args.tasks:
                    text = PROMPTS[task][turn % len(PROMPTS[task])]
                    plain.prompt = fast.prompt = tokenizer.apply_chat_template(
                        [{"role": "user", "content": text}], add_generation_prompt=True
                    )["input_ids"]
                    yield {"task": task, **compare(plain, fast, turn, args)}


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
    parser.add_argument("--tokens", type=int, default=96, help="the length of each response")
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
