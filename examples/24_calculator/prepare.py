"""Write a model whose chat template has tools, demonstrations of tool calls, and prompts."""

from __future__ import annotations

import argparse
import json
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from calculator import calculate
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import get_json_schema

MODEL, DEMONSTRATIONS, PROBLEMS = map(Path, ("tool-model", "calls.jsonl", "problems.jsonl"))
NUM_DEMONSTRATIONS, NUM_PROBLEMS = 36, 240
STORIES = [
    ("+", "A shop sold {a} pens on Monday and {b} on Tuesday. How many did it sell?"),
    ("-", "A shop had {a} pens and sold {b}. How many are left?"),
    ("*", "A shop has {a} boxes of {b} pens each. How many pens does it have?"),
]


def demonstration(a: int, operator: str, b: int) -> dict[str, Any]:
    """Show the form of a call. The rewards must teach which operator a story needs."""
    call = {"name": "calculate", "arguments": {"a": a, "operator": operator, "b": b}}
    result = calculate(a, operator, b)
    messages = [
        {"role": "user", "content": f"What is {a} {operator} {b}?"},
        {"role": "assistant", "tool_calls": [{"type": "function", "function": call}]},
        {"role": "tool", "content": str(result)},
        {"role": "assistant", "content": f"The answer is {result}."},
    ]
    return {"messages": messages, "tools": [get_json_schema(calculate)]}


def write(path: Path, records: Iterable[dict[str, Any]]) -> None:
    path.write_text("".join(json.dumps(each) + "\n" for each in records), encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("template", type=Path, help="a chat template with tools")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    options = parser.parse_args()
    for path in filter(Path.exists, (MODEL, DEMONSTRATIONS, PROBLEMS)):
        raise SystemExit(f"{path} already exists. Move it, or run this script in another folder.")

    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokenizer.chat_template = options.template.read_text(encoding="utf-8")
    tokenizer.save_pretrained(MODEL)
    AutoModelForCausalLM.from_pretrained(options.model).save_pretrained(MODEL)

    generator, demonstrations, problems = random.Random(0), [], []
    for number in range(NUM_DEMONSTRATIONS + NUM_PROBLEMS):
        operator, story = STORIES[number % len(STORIES)]
        a, b = generator.randrange(100, 1000), generator.randrange(11, 100)
        if number < NUM_DEMONSTRATIONS:
            demonstrations.append(demonstration(a, operator, b))
        else:
            answer = str(calculate(a, operator, b))
            problems.append({"prompt": story.format(a=a, b=b), "answer": answer})
    write(DEMONSTRATIONS, demonstrations)
    write(PROBLEMS, problems)
    print(f"Wrote {MODEL}, {DEMONSTRATIONS} and {PROBLEMS}.")


if __name__ == "__main__":
    main()
