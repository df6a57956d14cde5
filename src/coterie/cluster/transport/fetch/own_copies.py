"""The request with which a joined machine has its own copies of a script's files compared."""

from __future__ import annotations

import os
from collections.abc import Sequence

from coterie.cluster.transport.control.message_base import WireMessage

OWN_COPIES = "own-copies"


class OwnCopies(WireMessage):
    """The digests of files, by their names in `ComparedPaths`.

    An empty digest asks whether the first machine has a file or a folder of that name.
    """

    digests: dict[str, str]


class DifferingCopies(WireMessage):
    """The paths at which the first machine has other content."""

    paths: tuple[str, ...]


class ComparedPaths:
    """The visible files in the project, and in the paths that a script's arguments name.

    A response confirms a guess of a file's content, so no other file may be compared.

    >>> paths = ComparedPaths(os.getcwd(), ["--data=../photos"])
    >>> [paths.name_of(os.path.abspath(each)) for each in ("a/b", ".env", "../photos/c", "../d")]
    ['a/b', '', '../photos/c', '']
    """

    def __init__(self, root: str, arguments: Sequence[str]) -> None:
        self._root = root
        self._prefixes = {os.path.join(os.path.abspath(root), ""): ""}
        # A dataset has many files in each folder, so a folder is converted only once.
        self._folder_names: dict[str, str] = {}
        self._folder_paths: dict[str, str] = {}
        for value in filter(None, (word.rpartition("=")[2] for word in arguments)):
            path = os.path.abspath(os.path.join(root, value))
            if path != os.path.dirname(path):
                self._prefixes.setdefault(path + os.sep, value.rstrip("/\\") + "/")

    @property
    def tops(self) -> list[str]:
        """The project folder, and the paths outside it that the arguments may name."""
        project, *others = self._prefixes
        return [
            os.path.dirname(each)
            for each in (project, *others)
            if each == project or not each.startswith(project)
        ]

    def name_of(self, path: str) -> str:
        """Return the name that an absolute path has on every machine, or "" if it is left out."""
        folder, _, file = path.rpartition(os.sep)
        if folder not in self._folder_names:
            self._folder_names[folder] = self._find_name(folder)
        if self._folder_names[folder] and file.isascii() and file[:1] not in ("", "."):
            return f"{self._folder_names[folder]}/{file}"
        return self._find_name(path)

    def path_of(self, name: str) -> str:
        """Return the absolute path of a name on this machine, or "" if it is left out."""
        file = name.rpartition("/")[2]
        folder = name.removesuffix(file)
        if folder not in self._folder_paths:
            self._folder_paths[folder] = os.path.abspath(os.path.join(self._root, folder))
        path = f"{self._folder_paths[folder].rstrip(os.sep)}{os.sep}{file}"
        return path if self.name_of(path) else ""

    def _find_name(self, path: str) -> str:
        path += os.sep
        for prefix, name in self._prefixes.items():
            if path.startswith(prefix) and f"{os.sep}." not in path[len(prefix) - 1 :]:
                name += path[len(prefix) :].replace(os.sep, "/")
                return name[:-1].encode(errors="backslashreplace").decode()  # for JSON
        return ""
