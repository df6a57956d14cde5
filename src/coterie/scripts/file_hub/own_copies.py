"""Compares the files that ranks read on joined machines with this machine's."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

from coterie.cluster.transport.fetch.own_copies import ComparedPaths, DifferingCopies, OwnCopies
from coterie.config.job import Job
from coterie.machine.files.content_digests import content_digests, was_changed_since


@dataclass(frozen=True)
class CopyChecker:
    """Responds to the requests of joined ranks."""

    job: Job
    get_start_s: Callable[[], float]  # The script may have written the files that changed later.

    def respond(self, agent: str, body: bytes) -> bytes:
        """Return the paths at which this machine has another file. Missing files do not count."""
        theirs = OwnCopies.model_validate_json(body).digests
        if not (start_s := self.get_start_s()):  # The rank that asks is about to end.
            return DifferingCopies(paths=()).model_dump_json().encode()
        assert self.job.script is not None
        compared = ComparedPaths(self.job.root, self.job.script.args)
        paths = {name: path for name in theirs if (path := compared.path_of(name))}
        present = [n for n, path in paths.items() if not theirs[n] and os.access(path, os.F_OK)]
        own = content_digests(path for name, path in paths.items() if theirs[name])
        differing = [n for n, path in paths.items() if own.get(path, theirs[n]) != theirs[n]]
        outdated = (name for name in differing if not was_changed_since(paths[name], start_s))
        return DifferingCopies(paths=(*present, *outdated)).model_dump_json().encode()
