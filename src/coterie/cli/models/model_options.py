"""The options of the commands that load a trained model."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.output import complete_run
from coterie.runs.folder.find_run import newer_run
from coterie.runs.log.event_log import WARNING_PREFIX

if TYPE_CHECKING:
    from pathlib import Path

    from coterie.serving.loading.open import OpenedModel

Source = Annotated[
    str,
    typer.Argument(
        metavar="RUN",
        help="The name or folder of a run, or a file or folder with weights.",
        autocompletion=complete_run,
    ),
]

Sources = Annotated[
    list[str],
    typer.Argument(
        metavar="RUN...",
        help="The name or folder of a run, or a file or folder with weights. Several must be LoRA "
        "adapters of one base model, or that model itself.",
        autocompletion=complete_run,
    ),
]


@dataclass(frozen=True)
class ModelOptions:
    """Selects the weights, the model class, the device and the preprocessing."""

    step: Annotated[
        str,
        typer.Option(
            metavar="best|latest|N",
            help="Use the best weights, the latest weights, or those of step N.",
        ),
    ] = "best"
    model: Annotated[
        str,
        typer.Option(
            metavar="MODULE:CALLABLE",
            help="The function or class that builds the model, such as `nets:Net`. It is needed "
            "if no job file names one, as for runs of a script.",
        ),
    ] = ""
    device: Annotated[
        str,
        typer.Option(
            metavar="DEVICE",
            help="The device to compute on, such as `cpu`, `mps` or `cuda:0`. Defaults to a GPU if "
            "there is one.",
        ),
    ] = ""
    use: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="How raw input is read, like `task.use` in a job. An example is "
            "`classes=[cat,dog]`. Can be repeated.",
        ),
    ] = None

    @property
    def use_keys(self) -> dict[str, Any]:
        """The settings that `--use` gives."""
        from coterie.config.overrides import with_overrides

        return with_overrides({}, self.use or (), "--use")

    def open_model(self, source: str, runs: Path) -> OpenedModel:
        """Load the trained model together with its preprocessing."""
        from coterie.machine.devices import announce_device
        from coterie.serving.loading.open import open_model

        warn_if_newer_run(source, runs)
        announce_device(self.device)
        return open_model(
            source,
            self.step,
            model=self.model or None,
            device=self.device or None,
            use=self.use_keys,
            runs=runs,
            bits=getattr(self, "bits", None),  # Only the commands that generate have this option.
        )


def warn_if_newer_run(source: str, runs: Path) -> None:
    """Warn if training again has made a numbered run, which the user probably means."""
    if newer := newer_run(source, runs):
        print(
            f"{WARNING_PREFIX}This is the run {source}, but {newer} is newer. Name {newer} to "
            f"use it, or {runs / source} to avoid this warning.",
            file=sys.stderr,
        )
