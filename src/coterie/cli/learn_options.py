"""The options that every command that learns has: shorter forms of keys of the job."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Annotated

import typer

from coterie.cli.dashboard import WithDashboard
from coterie.errors import JobError

KEYS = {"agents": "agents.local", "speeds": "agents.speeds"}  # of options with another name


@dataclass(frozen=True)
class LearnOptions:
    """Common settings; what is given overrides the job.

    >>> LearnOptions(speeds="4,2,1", seed=7).overrides()
    ['agents.speeds=[4.0, 2.0, 1.0]', 'agents.local=3', 'seed=7']
    """

    agents: Annotated[
        int | None, typer.Option(min=0, help="Agents to start here; by default one per GPU.")
    ] = None
    speeds: Annotated[
        str | None,
        typer.Option(metavar="4,2,1", help="Slow the agents here to these relative speeds."),
    ] = None
    strategy: Annotated[
        str | None, typer.Option(help="How agents synchronise: a recipe or an expression.")
    ] = None
    name: Annotated[str | None, typer.Option(help="The run's name.")] = None
    seed: Annotated[int | None, typer.Option(help="Of weights and the order of samples.")] = None
    dashboard: WithDashboard = False

    def overrides(self) -> list[str]:
        """The given options as overrides of keys."""
        from coterie.config.yaml_io import write_inline

        values = {f.name: getattr(self, f.name) for f in fields(LearnOptions)}
        if self.speeds is not None:
            values["speeds"] = _parse_speeds(self.speeds)
            if self.agents is None:
                values["agents"] = len(values["speeds"])
        order = ("speeds", "agents", "strategy", "name", "seed")
        return [
            f"{KEYS.get(name, name)}={write_inline(values[name])}"
            for name in order
            if values[name] is not None
        ]


def _parse_speeds(text: str) -> list[float]:
    try:
        return [float(part) for part in text.strip("[]").split(",")]
    except ValueError:
        raise JobError(
            f"--speeds: expected numbers such as 4,2,1, found {text!r}; correct them"
        ) from None
