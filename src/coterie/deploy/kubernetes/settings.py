"""What the user has chosen for a deployment."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from coterie.deploy.manifest_yaml import Fields
from coterie.deploy.needs import Needs
from coterie.errors import JobError

MAX_NAME_LENGTH = 34  # leaves room for the suffixes of Coterie, Kubernetes and KubeRay
OBJECT_NAME = r"[a-z0-9](?:[-a-z0-9.]{0,251}[a-z0-9])?"
ORIGINS = {  # how each kind is written, and a pattern of its name and path
    "files": ("files", r"files()()"),
    "image": ("image", r"image()()"),
    "volume": ("volume:CLAIM[/PATH]", rf"volume:({OBJECT_NAME})(?:/+(.*))?"),
    "store": ("s3://BUCKET/PATH, gs://BUCKET/PATH", r"(s3|gs)://(\w.*)"),
    "node": ("node:/PATH", r"node:()(/[^/].*)"),
}


@dataclass(frozen=True)
class Origin:
    """Where pods get a folder from."""

    kind: str  # a key of ORIGINS
    name: str = ""  # the name of a claim, or the scheme of an object store
    path: str = ""

    @classmethod
    def parse(cls, text: str, option: str, kinds: Collection[str]) -> Origin:
        """Parse an option's value, or raise `JobError` if it is not one of `kinds`.

        >>> Origin.parse("volume:sets/digits", "--data", ORIGINS)
        Origin(kind='volume', name='sets', path='digits')
        """
        for kind in kinds:
            found = re.fullmatch(ORIGINS[kind][1], text)
            if found and ".." not in PurePosixPath(text).parts:
                return cls(kind, found[1], (found[2] or "").rstrip("/"))
        forms = ", ".join(ORIGINS[kind][0] for kind in kinds)
        raise JobError(f"{text!r} is not valid for {option}. Use one of {forms}.")


@dataclass(frozen=True)
class Settings:
    """What all pods of a deployment have in common."""

    name: str
    image: str
    needs: Needs
    code: Origin
    sources: Mapping[str, str | bytes] = field(default_factory=dict)  # code and data, by path
    data: Origin = Origin("image")
    using: str = ""
    namespace: str = ""
    pull_secret: str = ""
    store_secret: str = ""
    gpu: bool = False
    storage_class: str = ""
    shared_volume: bool = False
    priority_class: str = ""
    runtime_class: str = ""  # of the pods with a GPU
    tolerations: Sequence[Fields] = ()
    node_selector: Mapping[str, str] = field(default_factory=dict)
    secrets: Sequence[str] = ()  # Their keys become environment variables.


def to_name(text: str) -> str:
    """Convert a text to a name that is valid for every kind of object.

    >>> to_name("My_Run.2"), to_name("04_own_loop"), to_name("房价")
    ('my-run-2', 'run-04-own-loop', 'run-63aea422')
    """
    name = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    name = name if name[:1].isalpha() else f"run-{name}".strip("-")
    if not text.isascii():  # Different runs must not share their objects or their volume.
        name += f"-{hashlib.sha256(os.fsencode(text)).hexdigest()[:8]}"
    if len(name) > MAX_NAME_LENGTH:
        raise JobError(
            f"The name {name!r} is longer than {MAX_NAME_LENGTH} characters. Choose a shorter one "
            "with --name."
        )
    return name
