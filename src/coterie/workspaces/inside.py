"""What a job's processes know about the workspace in which they run."""

from __future__ import annotations

import os
import re
from pathlib import Path

from pydantic import BaseModel

from coterie.runs.folder.written_files import WORKSPACE_VARIABLE

LOCATION_FILE = "location.json"
EXIT_CANNOT_RUN = 78  # of an agent whose machine cannot give the job what it needs


class Location(BaseModel, frozen=True):
    """The place of a workspace on this machine."""

    path: Path
    roots: dict[str, str]  # the names of its files and folders, by their paths in the project
    missing: set[str] = set()  # the keys of what a task would find only at home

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
        pattern = rf"(?<![\w.-])({'|'.join(map(re.escape, self.roots))})(?=$|[/\\:;,\]'\"]| -)"
        return re.sub(pattern, lambda found: str(self.path / self.roots[found[0]]), text)
