"""What commands that use a trained model share: which one, and how it reads raw input."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.output import complete_run

if TYPE_CHECKING:
    from pathlib import Path

    from coterie.serving.open import OpenedModel

Source = Annotated[
    str,
    typer.Argument(
        metavar="RUN",
        help="A run, or weights in a file or folder.",
        autocompletion=complete_run,
    ),
]


@dataclass(frozen=True)
class ModelOptions:
    """Which weights are used, of what model, where, and on what input."""

    step: Annotated[str, typer.Option(metavar="best|latest|N", help="The weights to use.")] = "best"
    model: Annotated[
        str, typer.Option(metavar="MODULE:CALLABLE", help="What makes the model of a script.")
    ] = ""
    device: Annotated[str, typer.Option(help="To compute on; by default a GPU if any.")] = ""
    use: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE", help="How raw input is read, as task.use in a job; repeatable."
        ),
    ] = None

    @property
    def use_keys(self) -> dict[str, Any]:
        """What --use sets."""
        from coterie.config.overrides import with_overrides

        return with_overrides({}, self.use or (), "--use")

    def open_model(self, source: str, runs: Path) -> OpenedModel:
        """The trained model that answers raw input."""
        from coterie.serving.open import open_model

        return open_model(
            source,
            self.step,
            model=self.model or None,
            device=self.device or None,
            use=self.use_keys,
            runs=runs,
        )
