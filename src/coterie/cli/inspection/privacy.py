"""The `privacy` command, which shows a guest what all runs have spent on its data."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.output import AsJson, RunsFolder, command_output


def privacy(
    data: Annotated[str, typer.Argument(help="The data, as you pass it to `join --data`.")],
    runs: RunsFolder = Path("runs"),
    as_json: AsJson = False,
) -> None:
    """Show the total epsilon that federations have spent on your data.

    It counts the runs with record-level privacy in which you were a guest on this machine.

        coterie privacy north.csv
    """
    with command_output(as_json) as write_output:
        from coterie.config.guest_data import load_guest_data
        from coterie.federation.privacy_account import PrivacyAccount
        from coterie.sync.privacy.accountant import Budget

        file = load_guest_data(data)
        account = PrivacyAccount.of(file, Budget(math.inf, file.delta))
        account.load(runs)
        counted = [{"folder": e.folder, "steps": e.ledger.num_releases} for e in account.entries]
        limit = f" of {file.max_epsilon:g}" if file.max_epsilon else ""
        lines = [
            f"Runs with record-level privacy have spent epsilon {account.epsilon:.3g}{limit} on "
            f"this data, at delta {file.delta:g}.",
            *(f"{each['steps']:>9,} steps  {each['folder']}" for each in counted),
        ]
        total = {"epsilon": account.epsilon, "delta": file.delta, "max_epsilon": file.max_epsilon}
        write_output({**total, "runs": counted}, lines)
