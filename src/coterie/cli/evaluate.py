"""The `evaluate` command for reinforcement learning runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunName,
    RunsFolder,
    command_output,
    find_run,
)
from coterie.errors import JobError

VideoFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE.gif",
        help="Record the first episode as an animated GIF. This needs the `images` extra "
        "and the environment's rendering library.",
    ),
]


def evaluate(
    run: RunName,
    episodes: Annotated[int, typer.Option(min=1, help="The number of episodes to play.")] = 100,
    render: VideoFile = None,
    seed: Annotated[int, typer.Option(min=0, help="The random seed of the episodes.")] = 0,
    task: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The task to evaluate, if the run trained separate tasks."
        ),
    ] = "",
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Evaluate a reinforcement learning policy on new episodes.

    The policy uses the run's best weights and does not explore. With `--json`, the result has
    `return`, `spread`, `length` and `success`, which is null if the environment does not report it.

        coterie evaluate cartpole --episodes 100 --render pole.gif
    """
    with command_output(as_json) as write_output:
        if render is not None and render.suffix.lower() != ".gif":
            raise JobError(f"--render needs a file name that ends in .gif, but got {render}.")
        folder = find_run(run, runs)
        from coterie.launch.evaluate import USUAL_SCORES, TrainedAgent

        agent = TrainedAgent.of(folder, task)
        num_images = agent.record(render, seed) if render else 0
        found = agent.test(episodes, seed)
        lines = [
            f"return   {found['return']:.4g} ± {found['spread']:.3g}, over {episodes} episodes",
            f"length   {found['length']:.4g} steps",
            *(f"{name:<8} {found[name]:.4g}" for name in found if name not in USUAL_SCORES),
            f"weights  {agent.weights}",
        ]
        if found["success"] is not None:
            lines.insert(1, f"success  {found['success']:.0%}")
        if render is not None:
            lines.append(f"video    {render} ({num_images} frames)")
        write_output({**found, "episodes": episodes, "weights": str(agent.weights)}, lines)
