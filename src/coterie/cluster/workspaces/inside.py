"""What a job's processes know about the workspace in which they run."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from pydantic import BaseModel

from coterie.cluster.workspaces.arguments import pattern_of
from coterie.cluster.workspaces.startup import sitecustomize
from coterie.machine.files.own_status import OWN_CALL_DESCRIPTOR
from coterie.machine.files.written_paths import report_writes
from coterie.runs.folder.written_files import REPORTING_FILE, WORKSPACE_VARIABLE

LOCATION_FILE = "location.json"
EXIT_CANNOT_RUN = sitecustomize.EXIT_CANNOT_RUN
NEEDS_INPUTS = (
    "Coterie cannot see on this machine which files the job uses. Declare them with --input."
)


class Location(BaseModel, frozen=True):
    """The place of a workspace on this machine."""

    path: Path
    roots: dict[str, str]  # the names of its files and folders, by their paths in the project
    missing: set[str] = set()  # the keys of what a task would find only at home
    is_script: bool = False
    watch_variables: dict[str, str] = {}  # with which the job's processes log what they do
    listener: str = ""  # the address at which the lender hears of their system calls
    needs_filter: bool = False  # whether the job may not run unless they are reported

    @classmethod
    def current(cls) -> Location | None:
        """Return the workspace of this process, if it has one."""
        if folder := os.environ.get(WORKSPACE_VARIABLE):
            return cls.model_validate_json(Path(folder, LOCATION_FILE).read_bytes())
        return None

    def relocate(self, text: str) -> str:
        """Make the absolute paths in an argument or a variable lead into the workspace."""
        if not self.roots:
            return text
        choices = "|".join(f"({pattern_of(path)})" for path in self.roots)
        places = [str(self.path / name) for name in self.roots.values()]
        pattern = rf"(?<![\w.-])(?:{choices})(?=$|[/\\:;,\]'\"]| -)"
        return re.sub(pattern, lambda found: places[(found.lastindex or 1) - 1], text)


def observe_job(is_agent: bool) -> None:
    """Have the lender observe the programs that this thread starts, and an agent's own code."""
    if (location := Location.current()) is None or not location.watch_variables:
        return
    os.environ.update(location.watch_variables)
    folders = [os.path.dirname(sitecustomize.__file__), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
    if report_writes(location.listener, sitecustomize.READS_VARIABLE in os.environ):
        os.environ[sitecustomize.FILTER_VARIABLE] = str(OWN_CALL_DESCRIPTOR)
        Path(os.environ[WORKSPACE_VARIABLE], REPORTING_FILE).touch()
    elif location.needs_filter:
        print(f"coterie: {NEEDS_INPUTS}", file=sys.__stderr__, flush=True)
        os._exit(EXIT_CANNOT_RUN)
    if is_agent:
        sitecustomize.watch()
