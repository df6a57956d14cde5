"""The volumes through which code, data, weights and keys reach a pod."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from coterie.deploy.kubernetes.conventions import CODE, DATA, KEYS
from coterie.deploy.kubernetes.objects import make_object
from coterie.deploy.kubernetes.settings import Origin, Settings
from coterie.deploy.manifest_yaml import Fields
from coterie.errors import JobError

MAX_CONFIG_BYTES = 250_000  # kubectl apply repeats an object in an annotation of 256 KiB at most
MAX_DATA_BYTES = 180_000  # Data files are stored in base64.
RCLONE_BACKENDS = {"s3": "s3", "gs": "gcs"}


@dataclass(frozen=True)
class Mount:
    """A folder of a container, and the volume behind it."""

    name: str
    path: str
    volume: Fields
    is_writable: bool = False
    sub_path: str = ""
    download: str = ""  # what rclone copies into it first
    content: str = ""  # A change to this text restarts the pod.
    # If this is set, the volume starts as a copy of what the image and these mounts have at `path`.
    copy_of: Sequence[Mount] | None = None


def folder_from(origin: Origin, name: str, path: str) -> list[Mount]:
    """Return the read-only mount for an origin, or nothing if the folder is in the image."""
    match origin.kind:
        case "volume":
            claim = {"persistentVolumeClaim": {"claimName": origin.name}}
            return [Mount(name, path, claim, sub_path=origin.path)]
        case "store":
            remote = f":{RCLONE_BACKENDS[origin.name]},env_auth=true:{origin.path}"
            return [Mount(name, path, {"emptyDir": {}}, download=remote)]
        case "node":
            return [Mount(name, path, {"hostPath": {"path": origin.path, "type": "Directory"}})]
    return []


def code_and_data(settings: Settings, part: str = "code") -> list[Mount]:
    """Return the mounts for a container that builds the user's model."""
    code = folder_from(settings.code, "code", CODE)
    if settings.code.kind == "files" and settings.sources:
        code = [config_mount(settings, part, CODE, settings.sources)]
    return [*code, *folder_from(settings.data, "data", DATA)]


def code_config(settings: Settings, part: str = "code") -> list[Fields]:
    """Return the ConfigMap with the user's code, if the code is delivered that way."""
    has_files = settings.code.kind == "files" and settings.sources
    return [config_map(settings, part, settings.sources)] if has_files else []


def config_map(settings: Settings, part: str, files: Mapping[str, str | bytes]) -> Fields:
    """Return a ConfigMap of files by path, or raise `JobError` if they are too large."""
    text = json.dumps(files, default=_base64)
    num_bytes = len(text) + 5 * len(re.findall("[<>&]", text))  # Go escapes these characters.
    if num_bytes > MAX_CONFIG_BYTES:
        raise JobError(
            f"The {part} has {num_bytes // 1000} kB, but a ConfigMap holds at most "
            f"{MAX_CONFIG_BYTES // 1000} kB. Use --code image, a volume or an object store."
        )
    if len({*map(_key, files)}) < len(files) or any(len(_key(path)) > 253 for path in files):
        raise JobError("The names of your files do not fit into a ConfigMap. Use --code image.")
    texts = {_key(path): each for path, each in files.items() if isinstance(each, str)}
    data = {_key(path): _base64(each) for path, each in files.items() if isinstance(each, bytes)}
    return make_object(settings, "ConfigMap", part, data=texts or None, binaryData=data or None)


def config_mount(
    settings: Settings, part: str, path: str, files: Mapping[str, str | bytes]
) -> Mount:
    """Mount the files of a `config_map` at their original paths."""
    source: Fields = {"name": f"{settings.name}-{part}"}
    if any(_key(name) != name for name in files):
        source["items"] = [{"key": _key(name), "path": name} for name in files]
    return Mount(part, path, {"configMap": source}, content=json.dumps(files, default=_base64))


def keys_mount(settings: Settings, only: str = "", part: str = "keys") -> Mount:
    """Mount all keys of a Secret, or only the one named `only`."""
    items = [{"key": only, "path": only}] if only else None
    source = {"secretName": f"{settings.name}-{part}", "defaultMode": 0o440, "items": items}
    return Mount("keys", KEYS, {"secret": source})


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _key(path: str) -> str:
    """Convert a path to a valid ConfigMap key.

    >>> _key("nets/größe.py")
    'nets.gr-f6-dfe.py'
    """
    return re.sub(r"[^-\w.]", lambda c: f"-{ord(c[0]):x}", path.replace("/", "."), flags=re.ASCII)
