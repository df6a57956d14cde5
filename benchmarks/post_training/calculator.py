"""Train the calculator example, and compare the responses of its export in transformers.

Needs transformers and peft. SmolLM2-135M-Instruct first imitates solutions, of which 40% use the
tool, and then trains with GRPO. The reward is 1 for the right answer, and 0.5 for the right call.
The run and its merged export then respond greedily to new problems, in both turns.
"""

from __future__ import annotations

import json
import runpy
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from benchmarks import ROOT
from benchmarks.common.report import Row, make_parser, print_table, select
from benchmarks.post_training.tasks import as_chat, load_model
from coterie.runs.log.event_log import StoredEvents
from coterie.serving.loading.open import open_model

EXAMPLE = ROOT / "examples/24_calculator"
TOOLS = EXAMPLE / "calculator.py"
MAX_NEW_TOKENS = 64


def train(folder: Path, num_steps: int) -> None:
    """Run each command whose result the folder does not have yet."""
    coterie = ["-m", "coterie.cli"]
    grpo = ["--tool", f"{TOOLS}:calculate", "--reward=number", "--reward", f"{TOOLS}:right_call"]
    grpo += [f"--max-new-tokens={MAX_NEW_TOKENS}", f"--steps={num_steps}"]
    grpo += ["--validation=0.2", "--agents=1", "--name=agent"]
    sft = ["--name=calls", "--steps=20", "--batch=3"]
    commands: dict[str, list[Any]] = {
        "tool-model": [
            EXAMPLE / "prepare.py",
            ROOT / "examples/20_fine_tuning/tool_template.jinja",
        ],
        "runs/calls": [*coterie, "finetune", "tool-model", "calls.jsonl", *sft],
        "runs/agent": [*coterie, "finetune", "calls", "problems.jsonl", *grpo],
        "merged": [*coterie, "export", "agent", "--to=huggingface", "--merge", "--out=merged"],
    }
    for result, words in commands.items():
        if not (folder / result).exists():
            subprocess.run([sys.executable, *words], cwd=folder, check=True, stdout=sys.stderr)


def converse(respond: Callable[[list[Row]], str], problem: str, calculate: Any) -> list[str]:
    """Return the model's turns. The second one follows only a valid call."""
    messages = as_chat({"prompt": problem})
    first = respond(messages)
    try:
        [call] = json.loads(first.removeprefix("<tool_call>").removesuffix("</tool_call>"))
        result = calculate(**call["arguments"])
    except ValueError, TypeError, KeyError:
        return [first]
    calls = [{"type": "function", "function": call}]
    messages += [{"role": "assistant", "content": "", "tool_calls": calls}]
    return [first, respond([*messages, {"role": "tool", "content": str(result)}])]


def compare(folder: Path, num_problems: int) -> Iterator[Row]:
    from transformers.utils import get_json_schema

    calculate = runpy.run_path(str(TOOLS))["calculate"]
    tools = [get_json_schema(calculate)]
    served: Any = open_model(folder / "runs/agent")
    model, tokenizer = load_model(str(folder / "merged"))

    def in_coterie(messages: list[Row]) -> str:
        [outputs] = served.run_requests([served.greedy(served.chat_request(messages, tools))])
        return "".join(each.text for each in outputs[:MAX_NEW_TOKENS])

    @torch.no_grad()
    def in_transformers(messages: list[Row]) -> str:
        inputs = tokenizer.apply_chat_template(
            messages, tools, add_generation_prompt=True, return_tensors="pt", return_dict=True
        )
        [ids] = model.generate(**inputs, do_sample=False, max_new_tokens=MAX_NEW_TOKENS)
        return str(tokenizer.decode(ids[inputs["input_ids"].shape[1] :], skip_special_tokens=True))

    for number in range(num_problems):
        problem = f"What is {311 + 97 * number} {'+-*'[number % 3]} {23 + 11 * number}?"
        own, other = (converse(each, problem, calculate) for each in (in_coterie, in_transformers))
        yield {"problem": problem, "Coterie": " ".join(own), "equal": own == other}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("folder", type=Path, help="where the runs are kept")
    parser.add_argument("--steps", type=int, default=6, help="of GRPO")
    parser.add_argument("--problems", type=int, default=6, help="for the export")
    args = parser.parse_args()
    args.folder.mkdir(exist_ok=True)
    train(args.folder, args.steps)
    scores = select(StoredEvents(args.folder / "runs/agent/events.jsonl"), kind="scores")
    print_table(
        "Held-out rewards", [{"steps": e["steps"], **e["metrics"]} for e in scores], "steps"
    )
    print_table("Responses of the export", compare(args.folder, args.problems), "problem")


if __name__ == "__main__":
    main()
