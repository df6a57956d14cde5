"""Train one step with the rewards of open-r1 and of GRPO notebooks, and compare them with TRL.

Needs transformers, peft, trl and math-verify, a checkout of huggingface/open-r1, and notebooks
such as `Qwen3_(4B)-GRPO.ipynb` and `Llama3.1_(8B)-GRPO.ipynb` from unslothai/notebooks. Their
functions are not changed. The rewards of open-r1 that need a remote sandbox are left out.

All rewards train SmolLM2-135M-Instruct in one run. TRL's trainer then gets the same responses, and
computes their advantages with the same functions and weights.
"""

from __future__ import annotations

import ast
import importlib
import io
import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import chdir, closing, redirect_stdout, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import coterie
from benchmarks.common.report import Row, make_parser, print_table
from benchmarks.post_training.agreement import make_trainer
from benchmarks.post_training.tasks import STUDENT, as_chat
from coterie.config.post_training import GrpoSpec
from coterie.llm.objectives.grpo import advantages
from coterie.llm.post_training.caller_functions import offering
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.prompts import Prompt
from coterie.llm.post_training.user_functions import UserFunctions

GROUP_SIZE, MAX_NEW_TOKENS = 4, 32
OPEN_R1 = (
    *("accuracy", "format", "reasoning_steps", "cosine", "repetition_penalty", "length"),
    *("code_format", "tag_count", "soft_overlong_punishment"),
)
PROBLEMS = [  # math-verify cannot parse the last solution, so `accuracy` returns None for it.
    ("What is 7 + 15? Write the result in \\boxed{}.", "$22$", "22"),
    ("Compute 6 * 7 in numbered steps.", "$42$", "42"),
    ("Is 7 prime?", "Yes", "Yes"),
]
RECORDS = [{"prompt": as_chat({"prompt": p}), "solution": s, "answer": a} for p, s, a in PROBLEMS]
COMPARED = ("prompts", "completions", "completion_ids", "solution", "answer")


def open_r1_rewards(checkout: Path) -> list[Any]:
    """Create the rewards as open-r1's script does, without importing its sandbox clients."""
    sys.path.insert(0, str(checkout.resolve() / "src"))
    for name in "", ".code_providers", ".competitive_programming":
        sys.modules[f"open_r1.utils{name}"] = Mock()
    settings = Mock(reward_funcs=OPEN_R1, code_language="python", cosine_max_len=1000)
    settings.configure_mock(cosine_min_value_wrong=0.0, cosine_max_value_wrong=-0.5)
    settings.configure_mock(cosine_min_value_correct=0.5, cosine_max_value_correct=1.0)
    settings.configure_mock(repetition_n_grams=3, repetition_max_penalty=-1.0)
    settings.configure_mock(max_completion_len=MAX_NEW_TOKENS, soft_punish_cache=16)
    return list(importlib.import_module("open_r1.rewards").get_reward_funcs(settings))


def notebook_rewards(path: Path) -> list[Any]:
    """Run the definitions that need no import except `re`, and return the trainer's rewards."""
    names: dict[str, Any] = {"__name__": "__main__", "re": re}
    names["tokenizer"] = SimpleNamespace(eos_token="<|im_end|>")
    for cell in json.loads(path.read_bytes())["cells"]:
        statements = []
        with suppress(SyntaxError):
            statements = ast.parse("".join(cell["source"])).body
        for statement in statements if cell["cell_type"] == "code" else ():
            for node in ast.walk(statement):
                if isinstance(node, ast.keyword) and node.arg == "reward_funcs":
                    return list(eval(ast.unparse(node.value), names))
            if isinstance(statement, ast.FunctionDef | ast.Assign):
                with suppress(NameError, AttributeError, TypeError):
                    exec(ast.unparse(statement), names)
    raise SystemExit(f"{path} passes no `reward_funcs` to a trainer.")


def recorder(calls: list[Row]) -> Any:
    """Return a reward that judges nothing, and keeps its arguments."""

    def record(**arguments: Any) -> list[None]:
        calls.append(arguments)
        return [None] * len(arguments["completions"])

    return record


def weights_of(rewards: Sequence[Any]) -> list[float]:
    return [0.5 + 0.25 * (number % 4) for number in range(len(rewards))]


def train(rewards: Sequence[Any]) -> tuple[Row, Row]:
    """Return the event of the step's responses, and the arguments that the rewards got."""
    calls: list[Row] = []
    events: list[Row] = []
    rewards = [*rewards, recorder(calls)]
    result = coterie.finetune(
        STUDENT,
        RECORDS,
        validation=RECORDS[:1],
        reward=rewards,
        reward_weights=weights_of(rewards),
        steps=1,
        batch=len(RECORDS),
        group_size=GROUP_SIZE,
        max_new_tokens=MAX_NEW_TOKENS,
        show=events.append,
    )
    if result.exit_code:
        raise SystemExit(result.summary["error"])
    step = next(each for each in events if each["kind"] == "responses")
    return step, max(calls, key=lambda each: len(each["completions"]))


def own_advantages(rewards: Sequence[Any], given: Row, is_scaled: bool) -> list[float]:
    episodes = [
        Episode(Prompt("", (), prompt, {"solution": s, "answer": a}), 0, ids, messages=messages)
        for prompt, messages, ids, s, a in zip(*map(given.get, COMPARED), strict=True)
    ]
    with offering(rewards) as (names, _):
        spec = GrpoSpec(rewards=names, reward_weights=weights_of(names), scale_rewards=is_scaled)
        with closing(UserFunctions(spec, ".")) as functions:
            totals = functions.score(episodes).totals
    groups = (totals[start : start + GROUP_SIZE] for start in range(0, len(totals), GROUP_SIZE))
    return [each for group in groups for each in advantages(group, spec)]


def compare(case: str, rewards: Sequence[Any], given: Row, is_scaled: bool) -> tuple[Row, Row]:
    """Return a comparison of the advantages, and TRL's metrics."""
    calls: list[Row] = []
    config = {
        "reward_weights": weights_of([*rewards, None]),
        "scale_rewards": "group" if is_scaled else "none",
        "num_generations": GROUP_SIZE,
        "per_device_train_batch_size": len(given["prompts"]),
    }
    functions = [*rewards, recorder(calls)]
    trainer = make_trainer("GRPO", Path("trl"), RECORDS, config, reward_funcs=functions)
    trainer._generate_single_turn = lambda *_: (given["completion_ids"], None, None)
    columns = zip(given["prompts"], given["solution"], given["answer"], strict=True)
    inputs = [{"prompt": p, "solution": s, "answer": a} for p, s, a in columns]
    expected = trainer._generate_and_score_completions(inputs)["advantages"].tolist()
    pairs = zip(own_advantages(rewards, given, is_scaled), expected, strict=True)
    row = {
        "case": case,
        "largest advantage": max(map(abs, expected)),
        "largest difference": max(abs(own - other) for own, other in pairs),
        "equal arguments": all(calls[0][name] == given[name] for name in COMPARED),
        "missing arguments": ", ".join(calls[0].keys() - given.keys()) or "none",
    }
    return row, trainer._metrics["train"]


def with_gaps(completion_ids: Sequence[Sequence[int]], **arguments: Any) -> list[float | None]:
    return [sum(ids) % 7 if number % 3 else None for number, ids in enumerate(completion_ids)]


def means(step: Row, metrics: Row) -> Iterator[Row]:
    other = {key: values[0] for key, values in metrics.items()}
    yield {"reward": "weighted sum", "Coterie": step["reward"], "TRL": other["reward"]}
    for name, mean in step["rewards"].items():
        name = name.removeprefix("reward_")
        yield {"reward": name, "Coterie": mean, "TRL": other.get(f"rewards/{name}/mean")}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("open_r1", type=Path)
    parser.add_argument("notebooks", type=Path, nargs="+")
    args = parser.parse_args()
    rewards = open_r1_rewards(args.open_r1)
    rewards += [each for path in args.notebooks for each in notebook_rewards(path)]
    with TemporaryDirectory() as folder, chdir(folder), redirect_stdout(io.StringIO()):
        step, given = train(rewards)
        row, metrics = compare(f"{len(rewards)} weighted rewards", rewards, given, False)
        gaps, _ = compare("scaled, with skipped responses", [rewards[0], with_gaps], given, True)
    print(f"{step['useful']:.0%} of the step's responses had a gradient.")
    print_table("Mean rewards of the step", means(step, metrics), "reward")
    print_table("Advantages against TRL", [row, gaps], "case")


if __name__ == "__main__":
    main()
