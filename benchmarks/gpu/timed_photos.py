"""Model the busy share of two GPUs that train an image model in timed rounds.

Needs g++ and transformers.

A modelled time is no measurement. It comes from the prices of the emulated GPU, whose README states
their limits. The host's clock leaves out Python's own work, the decoding of photos and the network,
so the figures show only the idle time that launches, copies and waits cause.

Each agent is a process with its own card. The figures are means over the later half of its steps,
and include the ends of rounds. The coordinator follows the real clock, so the lengths of rounds and
the batch sizes vary between runs. The models have real shapes and random weights.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.gpu.encoders import IMAGE_MODELS, save_model, save_photos
from benchmarks.gpu.measure import CARDS, run_on_card
from tests.support import emulated_cuda

BATCH = 32
NUM_STEPS = 96  # of both agents together
# `auto` scales its steps, and ends such rounds after about three steps in a run as short as this.
ROUNDS = {"scaled": f"Timed(8, batch={BATCH}, scaled=True)", "8 steps": f"Timed(8, batch={BATCH})"}


def measure(folder: Path, model: str, card: str, rounds: str) -> Iterator[Row]:
    progress(f"{model} on two of the {card} with the rounds `{rounds}`")
    strategy = f"chain({ROUNDS[rounds]}, ErrorFeedback(Int4()), Reduce(), Outer(1.0))"
    command = [
        *(sys.executable, "-m", "coterie.cli", "finetune", f"./{model}", "photos"),
        *("--validation", "test-photos", "--strategy", strategy),
        *("--set", "agents={local: 2, use_all: true}", "--set", f"until={{steps: {NUM_STEPS}}}"),
        # Checkpoints follow the real clock, on which an emulated step takes seconds.
        *("--set", f"score_every={NUM_STEPS}", "--set", "checkpoint_every_s=3600"),
    ]
    mib = emulated_cuda.CARDS[card]["mib"]
    two_cards = emulated_cuda.variables(mib=f"{mib} {mib}")
    for agent, step in enumerate(run_on_card(command, folder, card, None, two_cards)):
        yield {"model": model, "card": card, "rounds": rounds, "agent": agent, **step}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--models", nargs="+", choices=IMAGE_MODELS, default=IMAGE_MODELS)
    parser.add_argument("--cards", nargs="+", choices=CARDS, default=CARDS)
    parser.add_argument("--rounds", nargs="+", choices=ROUNDS, default=[*ROUNDS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], help="of the photos")
    args = parser.parse_args()
    results = Results(args, [])
    for seed in [] if args.show else args.seeds:
        for model in args.models:
            with TemporaryDirectory() as name:
                save_model(Path(name, model), model)
                save_photos(Path(name), random.Random(seed))
                for card, rounds in product(args.cards, args.rounds):
                    rows = measure(Path(name), model, card, rounds)
                    results.add({"seed": seed, **row} for row in rows)
    columns = ["steps", "modelled_ms", "busy_share", "launches", "waits", "stalls"]
    print_table("A step, modelled", results.measured, "model card rounds agent", columns)


if __name__ == "__main__":
    main()
