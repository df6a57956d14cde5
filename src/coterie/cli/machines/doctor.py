"""The `doctor` command, which checks this machine, its device or its connection to a run."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from coterie.cli.machines.join import KeyOption, _read_key
from coterie.cli.output import AsJson, command_output
from coterie.errors import EXIT_FAILED, JobError
from coterie.machine.compute.devices import find_devices
from coterie.machine.files.atomic_file import atomic_write


def doctor(
    address: Annotated[
        str | None,
        typer.Argument(
            metavar="[HOST:PORT]", help="Check the connection to this run, without joining it."
        ),
    ] = None,
    key: KeyOption = None,
    self_test: Annotated[
        bool,
        typer.Option(
            "--self-test",
            help="Train, fine-tune and generate with tiny models on each GPU. Compare "
            "the results with the CPU, and the speed and memory with plain PyTorch.",
        ),
    ] = False,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="With --self-test, use this small pretrained language model, such as "
            "HuggingFaceTB/SmolLM2-135M-Instruct. Real weights reveal overflows that random ones "
            "hide.",
        ),
    ] = None,
    report: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="With --self-test, write the results to a new Markdown file for a bug report. "
            "Paths, addresses, user names and tokens are left out.",
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Check whether a run could listen on this address."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Check this machine or its connection to a run, and suggest fixes.

    Exits with 1 if it finds a problem that would make runs fail.

        coterie doctor 192.0.2.7:7000 --key join.key
        coterie doctor --self-test
        coterie doctor --self-test --model HuggingFaceTB/SmolLM2-135M-Instruct --report report.md
    """
    with command_output(as_json) as write_output:
        if (address is not None) + self_test + (listen is not None) > 1:
            raise JobError("An address, --self-test and --listen are separate checks. Choose one.")
        if key and address is None:
            raise JobError("--key needs an address. Add the HOST:PORT that the run printed.")
        if not self_test and (model is not None or report is not None):
            raise JobError("--model and --report belong to the self-test. Add --self-test.")
        if self_test:
            found = _test_device(model, report)
        else:
            found = _check_machine(listen) if address is None else _check_run(address, key)
        write_output(found.as_dict(), found.lines())
        raise typer.Exit(0 if found.is_healthy else EXIT_FAILED)


def _test_device(model: str | None, path: Path | None) -> Any:
    if path is not None and os.path.lexists(path):
        raise JobError(f"{path} already exists. Give --report the name of a new file.")
    if path is not None and not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise JobError(f"{path} cannot be written. Give --report a file in a writable folder.")
    find_devices()  # Before PyTorch is imported, this starts the driver only in a child process.
    from coterie.launch.self_test.report import SelfTestReport, run_self_test

    def save(report: SelfTestReport) -> None:
        if path is not None:
            with atomic_write(path) as draft:
                draft.write_text(report.markdown(), "utf-8")

    found = run_self_test(_show_progress, model, save)
    if path is not None:
        request = 'Please paste it into a "Hardware report" issue in Coterie\'s repository.'
        print(f"The report is in {path}. {request}", file=sys.stderr)
    return found


def _check_machine(listen: str | None) -> Any:
    from coterie.machine.host.doctor import examine

    return examine("127.0.0.1:0" if listen is None else listen)


def _show_progress(name: str) -> None:
    if sys.stderr.isatty():
        print(f"Checking: {name}", file=sys.stderr, flush=True)


def _check_run(address: str, key_option: str | None) -> Any:
    from coterie.cluster.transport.control.diagnosis import diagnose_connection
    from coterie.cluster.transport.control.keys import JoinKey

    key = _read_key(key_option) if key_option else None
    return diagnose_connection(address, JoinKey.read(key) if isinstance(key, Path) else key)
