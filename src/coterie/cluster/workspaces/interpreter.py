"""Describes what an interpreter has installed, without importing any of it."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from importlib.metadata import PathDistribution
from pathlib import Path
from typing import NamedTuple

from packaging.utils import canonicalize_name

from coterie.errors import JobError

PROBE_TIMEOUT_S = 60.0
# It runs in environments without Coterie, and in folders that may have their own `json.py`.
_PROBE = """
import os, sys
standard = os.path.dirname(os.__file__)
skipped = ("", standard, sys.prefix, sys.base_prefix)
path = [os.path.realpath(each) for each in sys.path if each not in skipped and os.path.isdir(each)]
sys.path.insert(0, standard)
import json
finders = [module for name, module in sys.modules.items() if name.startswith("__editable__")]
mapping = dict(item for each in finders for item in getattr(each, "MAPPING", {}).items())
print("\\n" + json.dumps([sys.version.split()[0], path, mapping]))
"""


class Interpreter(NamedTuple):
    version: str
    path: list[str]
    editable_modules: dict[str, str]  # the locations that setuptools' import hooks know


def probe(python: str) -> Interpreter:
    """Ask an interpreter where it imports from, with this process's variables."""
    try:
        output = subprocess.check_output([python, "-c", _PROBE], timeout=PROBE_TIMEOUT_S)
        return Interpreter(*json.loads(output.splitlines()[-1]))
    except (OSError, subprocess.SubprocessError, ValueError, IndexError) as error:
        raise JobError(f"The interpreter {python} does not run. Choose another one.") from error


class Installed:
    """An installed distribution. Parsing the metadata of all of them would take a second."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.info = PathDistribution(folder)
        name, *rest = folder.stem.split("-")
        self.name: str = canonicalize_name(name)
        self.version = rest[0] if rest else self.info.version

    def read(self, name: str) -> str:
        return self.info.read_text(name) or ""

    @cached_property
    def url(self) -> str:
        """The path or URL that it came from, if any. Conda records its build folder there."""
        with suppress(ValueError, KeyError):
            if self.read("INSTALLER").strip() != "conda":
                return str(json.loads(self.read("direct_url.json"))["url"])
        return ""

    @property
    def is_editable(self) -> bool:
        return '"editable":true' in self.read("direct_url.json").replace(" ", "")

    @cached_property
    def modules(self) -> set[str]:
        listed = self.read("top_level.txt").split()
        listed = listed or re.findall(r"\n(\w+)[/.](?!pth)", "\n" + self.read("RECORD"))
        return {name for name in listed if name[:2] != "__"} or {self.name.replace("-", "_")}

    @cached_property
    def scripts(self) -> list[Path]:
        found = re.findall(r"\n((?:\.\./)+(?:bin|Scripts)/[^/,]+),", "\n" + self.read("RECORD"))
        return [self.folder.parent / each for each in found]


def is_site(folder: Path) -> bool:
    """Return whether a folder belongs to an installer rather than to a user's own code."""
    is_named = bool({"site-packages", "dist-packages"} & {*folder.parts})
    return is_named or any(folder.glob("*.dist-info"))


def distributions(path: Iterable[str]) -> dict[str, Installed]:
    """Return the first distribution of each name on an import path."""
    sites = [folder for folder in map(Path, filter(None, path)) if is_site(folder)]
    found = (Installed(each) for site in sites[::-1] for each in site.glob("[!~_.]*.*-info"))
    return {each.name: each for each in found}
