"""The options for a run on Ray, and for the files and variables that other machines receive."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import typer


@dataclass(frozen=True)
class RayOptions:
    ray_address: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="The address of the Ray cluster, or `local` to start one here. Defaults to the "
            "cluster of this machine.",
        ),
    ] = ""
    input: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH",
            help="Let a script's invited machines, or Ray's nodes, receive this file or folder. "
            "A dot stands for the whole project. Can be repeated.",
        ),
    ] = None
    env: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME[=VALUE]",
            help="A variable that the job has on every machine. Can be repeated.",
        ),
    ] = None
    secret: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Send a variable as `--env` does, and hide it in logs."),
    ] = None

    def ray_overrides(self) -> list[str]:
        """Return the given options as `key=value` overrides.

        >>> RayOptions(ray_address="local", env=["LR"]).ray_overrides()
        ['engine.address=local', 'engine.env=[LR]']
        """
        from coterie.config.yaml_io import write_inline

        if self.secret:  # A mistyped value must reach neither a job file nor an error message.
            from coterie.cluster.workspaces.consent import Consent

            Consent(secrets=self.secret).variables()
        keys = {
            "address": self.ray_address,
            "inputs": self.input,
            "env": self.env,
            "secrets": self.secret,
        }
        return [f"engine.{key}={write_inline(value)}" for key, value in keys.items() if value]
