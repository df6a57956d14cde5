"""Tells the checks of a deployment what this version's servers accept."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from coterie.config.validation import validate
from coterie.deploy.check.commands import Program
from coterie.runs.checkpoints.stored_weights import normalize_step
from coterie.serving.http.routes import OPEN_PATHS


def describe_program(parse_command: Callable[[Sequence[str]], dict[str, Any]]) -> Program:
    """Add the Ray Serve arguments and the open routes to a parser of command lines."""
    return Program(parse_command, _parse_application, OPEN_PATHS)


def _parse_application(args: dict[str, Any]) -> None:
    from coterie.engines.ray.serve_replica import ServeArguments

    normalize_step(validate(ServeArguments, args, "serveConfigV2", "args", "correct them").step)
