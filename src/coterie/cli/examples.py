"""The `examples` command, which lists and copies the bundled examples."""

from __future__ import annotations

import re
import shutil
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.output import AsJson, command_output
from coterie.errors import JobError

PACKAGE = Path(__file__).resolve().parents[1]


def shipped_folder(name: str) -> Path:
    """Find a bundled folder, which is inside the package in a wheel and at a checkout's root.

    >>> (shipped_folder("examples") / "01_digits").is_dir()
    True
    """
    return next((f for f in (PACKAGE / name, PACKAGE.parents[1] / name) if f.is_dir()), PACKAGE)


def examples(
    name: Annotated[
        str,
        typer.Argument(
            metavar="[NAME]", help="The example to copy. Without a name, all examples are listed."
        ),
    ] = "",
    to: Annotated[
        Path, typer.Option(metavar="DIR", help="The folder to copy the example to.")
    ] = Path("examples"),
    as_json: AsJson = False,
) -> None:
    """List the bundled examples, or copy one and show how to run it.

    coterie examples digits
    """
    with command_output(as_json) as write_output:
        found = {path.stem: path for path in sorted(shipped_folder("examples").glob("[0-9]*"))}
        if not name:
            titles = {stem: _title(path) for stem, path in found.items()}
            lines = [f"{stem:<16}  {title}" for stem, title in titles.items()]
            write_output(titles, [*lines, "Copy one with: coterie examples NAME"])
            return
        source = _find(name, found)
        target, commands = _copy(source, to), _commands(source)
        others = {other for other in found if f"examples/{other}/" in " ".join(commands)}
        for other in sorted(others - {source.stem}):  # Its commands need their files.
            if not (to / other).exists():
                _copy(found[other], to)
        command = commands[0].replace("examples/", f"{to.as_posix()}/")
        write_output(
            {"path": str(target), "command": command},
            [f"Copied {target}. Start it with: {command}"],
        )


def _find(name: str, found: dict[str, Path]) -> Path:
    """Find an example by its name, with or without its number."""
    by_name = {key: path for stem, path in found.items() for key in (stem, *stem.split("_", 1))}
    if (path := by_name.get(Path(name).stem)) is not None:
        return path
    similar = get_close_matches(name, by_name, n=1)
    hint = f"Did you mean {similar[0]}?" if similar else f"Choose one of {', '.join(found)}."
    raise JobError(f"There is no example named {name!r}. {hint}")


def _copy(source: Path, folder: Path) -> Path:
    target = folder / source.name
    if target.exists():
        raise JobError(f"{target} already exists. Move it, or choose another folder with --to.")
    folder.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    else:
        shutil.copyfile(source, target)
    return target


def _title(path: Path) -> str:
    """Return the first line of an example."""
    return _text(path).partition("\n")[0].strip('#" ').removesuffix(":")


def _commands(path: Path) -> list[str]:
    """Return the commands that an example's introduction lists."""
    text = _text(path).replace("\\\n#", "")
    lines = re.findall(r"^(?:#\s+)?((?:coterie|python) .*examples/.*)", text, re.MULTILINE)
    return [" ".join(line.partition("  #")[0].split()) for line in lines]


def _text(path: Path) -> str:
    """Read an example's file, or the README or first YAML file of an example folder."""
    file = next(iter([*path.glob("README.md"), *sorted(path.glob("*.yaml"))]), path)
    return file.read_text(encoding="utf-8")
