"""Selects the files of a model that are downloaded or sent. They hold neither code nor pickles."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path, PurePosixPath

from coterie.config.installed import require_package
from coterie.data.pretrained.errors import pretrained_errors
from coterie.errors import JobError, quoted

HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)


CONFIG_FILE, ADAPTER_FILE = "config.json", "adapter_config.json"
SINGLE_FILE, INDEX_FILE = "model.safetensors", "model.safetensors.index.json"
ADAPTER_WEIGHTS_FILE = "adapter_model.safetensors"
TEMPLATES = "additional_chat_templates"
TEXT_SUFFIXES = ("json", "txt", "jinja", "model", "tiktoken", "spm", "codes")
SENDABLE_FILES = re.compile(
    rf"({TEMPLATES}/)?[^./\\][^/\\]*\.(safetensors|{'|'.join(TEXT_SUFFIXES)})"
)
# The files of a model, an adapter and a tokenizer. Anything else in a user's folder may be private.
HUGGINGFACE_FILES = re.compile(
    r".*\.safetensors(\.index\.json)?|.*\.(model|tiktoken|spm|codes|jinja)|(\w+_)?config\.json"
    r"|(tokenizer|special_tokens_map|added_tokens|(\w+_)?vocab(-\w+)?|merges|chat_template"
    r"|normalizer|tekken)\.(json|txt)"
)
# Repositories often hold their weights in several formats, of which only one is needed.
HUB_WEIGHTS = (
    *(SINGLE_FILE, "model*-of-*.safetensors", "model[-_]*.safetensors"),
    *(ADAPTER_WEIGHTS_FILE, f"[0-9]*_*/{SINGLE_FILE}"),
)
# Only the numbered subfolders, which hold the modules of sentence-transformers, belong to a model.
OTHER_FORMATS = tuple(f"[!0-9]*/*.{suffix}" for suffix in ("safetensors", "json", "txt", "model"))


def is_model_folder(folder: Path) -> bool:
    """Return whether `save_pretrained` has written a model, an adapter or a tokenizer there."""
    names = (CONFIG_FILE, ADAPTER_FILE, "tokenizer_config.json")
    return any((folder / name).is_file() for name in names)


def model_files(folder: Path, with_weights: bool, is_from_hub: bool = False) -> dict[str, Path]:
    """Return the files of a model by their relative names."""

    def is_wanted(path: Path) -> bool:
        if path.suffix == ".safetensors":
            return with_weights and (not is_from_hub or any(map(path.match, HUB_WEIGHTS)))
        return is_from_hub or bool(HUGGINGFACE_FILES.fullmatch(path.name))

    paths = sorted([*folder.iterdir(), *folder.glob(f"{TEMPLATES}/*")])
    files = {p.relative_to(folder).as_posix(): p for p in paths if p.is_file() and is_wanted(p)}
    return {name: path for name, path in files.items() if SENDABLE_FILES.fullmatch(name)}


def has_all_weights(folder: Path, names: Collection[str]) -> bool:
    """Return whether `from_pretrained` would read all weights from the named safetensors files."""
    weights = {name for name in names if name.endswith(".safetensors")}
    if weights & {SINGLE_FILE, ADAPTER_WEIGHTS_FILE}:
        return True
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        return set(json.loads((folder / INDEX_FILE).read_bytes())["weight_map"].values()) <= weights
    return False


def names_own_code(folder: Path) -> bool:
    """Return whether a model's configuration refers to Python code."""
    try:
        return any("auto_map" in json.loads(p.read_bytes()) for p in folder.glob("*config.json"))
    except (ValueError, TypeError):
        return True


def weight_files(folder: Path) -> list[Path]:
    """Return the files that `from_pretrained` would read."""
    if (folder / SINGLE_FILE).is_file():
        return [folder / SINGLE_FILE]
    names = indexed_files(folder / INDEX_FILE) if (folder / INDEX_FILE).is_file() else []
    paths = [folder / name for name in names]
    return paths if all(map(Path.is_file, paths)) else []


def indexed_files(index: Path) -> list[str]:
    """Return the names of the files that a model's index lists."""
    try:
        return sorted(set(json.loads(index.read_bytes())["weight_map"].values()))
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise JobError(
            f"{index} is not a valid index ({quoted(error):.200}). Save or download the model "
            "again."
        ) from error


def is_hub_name(name: str) -> bool:
    """Check whether a name has the form OWNER/MODEL, and is not meant as a local path.

    >>> is_hub_name("HuggingFaceTB/SmolLM2-135M"), is_hub_name("./models"), is_hub_name("support")
    (True, False, False)
    """
    is_file = name.endswith((".safetensors", ".pt", ".pth", ".yaml"))
    return bool(HUB_NAME.fullmatch(name)) and not is_file and not Path(name).parent.exists()


def cached_file(name: str, revision: str | None, file: str) -> Path | None:
    """Return a model's file in the Hub cache, or None, without using the network."""
    with suppress(ImportError, ValueError):
        from huggingface_hub import try_to_load_from_cache

        if isinstance(path := try_to_load_from_cache(name, file, revision=revision), str):
            return Path(path)
    return None


def cached_snapshot(name: str, revision: str | None) -> Path | None:
    """Return a model's folder in the Hub cache, which may be incomplete, without the network."""
    config = cached_file(name, revision, CONFIG_FILE)
    return config and config.parent


def hub_origin(folder: Path) -> tuple[str, str] | None:
    """Return the Hub ID and the commit of a folder in the Hub cache, or None for another folder."""
    name = folder.parent.parent.name.removeprefix("models--").replace("--", "/")
    snapshot = cached_snapshot(name, folder.name)
    return (name, folder.name) if snapshot and snapshot.samefile(folder) else None


def download_file(name: str, revision: str | None, file: str) -> Path:
    """Return a model's file in the Hub cache, downloading it if necessary."""
    require_package("transformers", f"the model {name}")
    from huggingface_hub import hf_hub_download

    with pretrained_errors(name):
        return Path(hf_hub_download(name, file, revision=revision))


@functools.cache
def download(name: str, revision: str | None = None) -> Path:
    """Return a model's folder in the Hub cache. Each process downloads it at most once."""
    require_package("transformers", f"the Hugging Face model {name}")
    with pretrained_errors(name):
        return _download(name, revision, with_weights=True)


def download_snapshot(name: str, revision: str | None, with_weights: bool) -> Path | None:
    """Complete a model in the Hub cache if the Hub can be reached, and return its folder."""
    try:
        from huggingface_hub import utils

        utils.disable_progress_bars()  # The output of a coordinator is shown as an error.
        return _download(name, revision, with_weights)
    except Exception:  # The Hub's HTTP library, and so its errors, differ between versions.
        return cached_snapshot(name, revision)


def download_companions(
    name: str, revision: str | None, patterns: Collection[str]
) -> tuple[Path, bool]:
    """Download a model's small files. Return its folder, and whether the cache has all of them."""
    from huggingface_hub import HfApi

    folder = download_file(name, revision, CONFIG_FILE).parent
    try:
        for file in HfApi().list_repo_files(name, revision=revision):
            if any(PurePosixPath("/", file).match(f"/{pattern}") for pattern in patterns):
                download_file(name, revision, file)
    except Exception:  # The Hub's HTTP library, and so its errors, differ between versions.
        return folder, False
    return folder, True


def _download(name: str, revision: str | None, with_weights: bool) -> Path:
    from huggingface_hub import snapshot_download

    wanted = [*(f"*.{suffix}" for suffix in TEXT_SUFFIXES), *(HUB_WEIGHTS * with_weights)]
    folder = snapshot_download(
        name, revision=revision, allow_patterns=wanted, ignore_patterns=list(OTHER_FORMATS)
    )
    return Path(folder)
