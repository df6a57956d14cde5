"""Runs `coterie evaluate` for a policy, which plays new episodes."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path

from coterie.errors import JobError
from coterie.launch.display.output import Report
from coterie.launch.inference.batch_settings import (
    LANGUAGE_OPTIONS,
    BatchSettings,
    EvaluateSettings,
)
from coterie.machine.host.keep_awake import keep_awake
from coterie.machine.processes.signals import interrupted_by_sigterm

FILE_OPTIONS = (
    "label",
    *LANGUAGE_OPTIONS,
    *(each.name for each in fields(BatchSettings) if each.name != "step"),
)


def check_episodes(settings: EvaluateSettings) -> None:
    """Raise JobError for settings that do not apply to episodes."""
    settings.check()
    settings.reject(FILE_OPTIONS, "if a labelled file is given")
    render = settings.render
    if render is not None and render.suffix.lower() != ".gif":
        raise JobError(f"--render needs a file name that ends in .gif, but got {render}.")


def play_episodes(folder: Path, settings: EvaluateSettings) -> Report:
    """Score the policy of the run in this folder on new episodes. Call `check_episodes` first."""
    from coterie.launch.evaluate import USUAL_SCORES, TrainedAgent

    render = settings.render
    episodes = settings.episodes
    with keep_awake(), interrupted_by_sigterm():
        agent = TrainedAgent.of(folder, settings.task, settings.step)
        num_images = agent.record(render, settings.seed) if render else 0
        found = agent.test(episodes, settings.seed)
    lines = [
        f"return   {found['return']:.4g} ± {found['spread']:.3g}, over {episodes} episodes",
        f"length   {found['length']:.4g} steps",
        *(f"{name:<8} {found[name]:.4g}" for name in found if name not in USUAL_SCORES),
        f"weights  {agent.weights}",
    ]
    if found["success"] is not None:
        lines.insert(1, f"success  {found['success']:.0%}")
    lines += [f"warning: {text}" for text in agent.task.remarks(agent.model)]
    if render is not None:
        lines.append(f"video    {render} ({num_images} frames)")
    return {**found, "episodes": episodes, "weights": str(agent.weights)}, lines
