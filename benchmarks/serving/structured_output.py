"""Measure whether sampled responses are valid under their schemas, and what the constraint costs.

Two engines share one model and get the same prompts, which show the schema. One is constrained, and
samples until each response ends. The other samples the same numbers of tokens freely. They take
turns after every token, so that other programs slow both alike, and swap roles after every round.
The times include reading the prompts. Compiling a schema happens once, and is reported separately.

Rounds continue until enough responses have finished. jsonschema validates them, including formats.
"""

from __future__ import annotations

import argparse
import datetime
import itertools
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

from jsonschema import Draft202012Validator
from pydantic import BaseModel, ConfigDict, Field

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from coterie.data.pretrained.model_files import download
from coterie.llm.constraints.rules import OutputRules
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Request, Sampling
from coterie.serving.loading.open import open_model


class Closed(BaseModel):
    model_config = ConfigDict(extra="forbid")


class Person(Closed):
    name: str
    age: Annotated[int, Field(ge=0, le=120)]
    email: str | None


class Review(Closed):
    sentiment: Literal["positive", "neutral", "negative"]
    score: Annotated[float, Field(ge=0, le=1)]
    keywords: Annotated[list[str], Field(min_length=1, max_length=3)]


class Flight(Closed):
    code: Annotated[str, Field(pattern=r"^[A-Z]{2}[0-9]{3}$")]
    day: datetime.date
    is_direct: bool


class Item(Closed):
    product: Annotated[str, Field(max_length=30)]
    count: Annotated[int, Field(ge=1)]


class Order(Closed):
    items: Annotated[list[Item], Field(min_length=1)]


class Cat(Closed):
    kind: Literal["cat"]
    lives: int


class Dog(Closed):
    kind: Literal["dog"]
    breed: str


class Owner(BaseModel):
    pet: Annotated[Cat | Dog, Field(discriminator="kind")]


TASKS = {
    "Ada is 36 years old, and her address is ada@example.com.": Person,
    "The soup was cold, and the waiter was rude.": Review,
    "Flight LH441 leaves on 3 May 2025 and has no stops.": Flight,
    "I would like two apples and a loaf of bread.": Order,
    "I have a poodle.": Owner,
}


@dataclass
class Arm:
    engine: Any
    wall_s: float = 0.0
    cpu_s: float = 0.0
    num_tokens: int = 0

    def timed(self, function: Any, *arguments: Any) -> Any:
        wall_s, cpu_s = time.perf_counter(), time.process_time()
        result = function(*arguments)
        self.wall_s += time.perf_counter() - wall_s
        self.cpu_s += time.process_time() - cpu_s
        return result

    def step(self) -> list[Any]:
        outputs = self.timed(self.engine.step)
        self.num_tokens += len(outputs)
        return outputs


def run_round(engines: list[Any], requests: list[Request]) -> tuple[Row, list[str | None]]:
    """Return the speeds, and the text of each constrained response that has finished."""
    bound, free = map(Arm, engines)
    keys = [bound.timed(bound.engine.add, each) for each in requests]
    plain = [replace(each, constraint=None, ignore_eos=True) for each in requests]
    twins = dict(zip(keys, [free.timed(free.engine.add, each) for each in plain], strict=True))
    texts: dict[int, str | None] = dict.fromkeys(keys, "")
    for turn in itertools.count():
        if not bound.engine.num_requests:
            break
        outputs = {id(arm): arm.step() for arm in (bound, free)[:: -1 if turn % 2 else 1]}
        for key, output in outputs[id(bound)]:
            if isinstance(output, Exception):
                raise output
            texts[key] = None if output.finish_reason == "length" else texts[key] + output.text
            if output.finish_reason:
                free.engine.cancel(twins[key])
    assert bound.num_tokens == free.num_tokens
    speeds = {
        "tokens": bound.num_tokens,
        "tokens/s": bound.num_tokens / bound.wall_s,
        "free tokens/s": free.num_tokens / free.wall_s,
        "slower %": 100 * (1 - free.wall_s / bound.wall_s),
        "CPU ms/token": 1000 * bound.cpu_s / bound.num_tokens,
        "free CPU ms/token": 1000 * free.cpu_s / free.num_tokens,
        "more CPU %": 100 * (bound.cpu_s / free.cpu_s - 1),
    }
    return speeds, [*texts.values()]


def is_valid(text: str, schema: Any) -> bool:
    validator = Draft202012Validator(schema, format_checker=Draft202012Validator.FORMAT_CHECKER)
    try:
        return validator.is_valid(json.loads(text))
    except ValueError:
        return False


def measure(args: argparse.Namespace) -> Iterator[Row]:
    model, tasks, seeds = open_model(download(args.model)), [], itertools.count()
    # Two copies of the weights can differ in speed by more than the constraint costs.
    model.start_engine(speculates=False)  # Both sides must generate one token in each step.
    engines = [model.engine, Engine(model.module, model.tokenizer, EngineOptions(speculates=False))]
    assert engines[0].path == engines[1].path
    for text, kind in TASKS.items():
        schema = kind.model_json_schema()
        content = (
            f"Describe the text as JSON with this schema: {json.dumps(schema)}\n\nText: {text}"
        )
        request = model.chat_request([{"role": "user", "content": content}])
        start_s = time.perf_counter()
        request = model.constrained(request, OutputRules(schema), model.markup(request))
        what = "a further schema" if tasks else "the first schema, with the tokenizer"
        yield {"table": "compile", "what": what, "s": time.perf_counter() - start_s}
        tasks.append((schema, replace(request, max_tokens=args.max_tokens)))
    run_round(engines, [replace(request, max_tokens=2) for _, request in tasks])
    upcoming = itertools.cycle(tasks)
    for num_clients, remaining in (args.clients, args.responses - args.single), (1, args.single):
        while remaining > 0:
            progress(f"{remaining} responses remain for {num_clients} clients")
            batch = [*itertools.islice(upcoming, min(num_clients, remaining))]
            requests = [replace(each, sampling=Sampling(seed=next(seeds))) for _, each in batch]
            engines.reverse()
            speeds, texts = run_round(engines, requests)
            yield {"table": "speed", "clients": len(batch), **speeds}
            for (schema, _), text in zip(batch, texts, strict=True):
                remaining -= text is not None
                row = {"table": "validity", "schema": schema["title"], "finished": text is not None}
                yield row if text is None else {**row, "valid": is_valid(text, schema)}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--responses", type=int, default=100, help="that must finish")
    parser.add_argument("--single", type=int, default=10, help="of those, for a single client")
    parser.add_argument("--clients", type=int, default=10, help="for the other responses")
    parser.add_argument("--max-tokens", type=int, default=200)
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        results.add(measure(args))
    for table, title, by in [
        ("validity", "Responses", ""),
        ("speed", "Constrained and free generation", "clients"),
        ("compile", "Compiling", "what"),
    ]:
        rows = select(results.measured, table=table)
        print_table(title, [{k: v for k, v in row.items() if k != "table"} for row in rows], by)


if __name__ == "__main__":
    main()
