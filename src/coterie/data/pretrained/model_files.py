"""Selects the files of a model that are downloaded or sent. They hold neither code nor pickles."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Any

from coterie.config.installed import require_package
from coterie.config.run_names import BASE_FILES_FOLDER
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.hub.failures import classify
from coterie.data.pretrained.hub.parallel import in_parallel
from coterie.data.pretrained.hub.repository import Repository
from coterie.data.pretrained.private_models import refuse_withheld
from coterie.errors import JobError, quoted

HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)


CONFIG_FILE = "config.json"
ADAPTER_FILE = "adapter_config.json"
SINGLE_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
ADAPTER_WEIGHTS_FILE = "adapter_model.safetensors"
TOKENIZER_SETTINGS_FILE = "tokenizer_config.json"
TEMPLATES = "additional_chat_templates"
TEXT_SUFFIXES = ("json", "txt", "jinja", "model", "tiktoken", "spm", "codes")
MODULE_FOLDER = r"[0-9]+_\w+"  # of sentence-transformers
SENDABLE_FILES = re.compile(
    rf"(({TEMPLATES}|{MODULE_FOLDER})/)?[^./\\][^/\\]*\.(safetensors|{'|'.join(TEXT_SUFFIXES)})"
)
# The names that transformers reads beside a model or a tokenizer. Any other file may be private.
COMPANION_FILES = re.compile(
    r"(generation|tokenizer|processor|(video_)?preprocessor|audio_tokenizer|quantize)_config\.json"
    r"|(tokenizer|special_tokens_map|added_tokens|chat_template|normalizer|tekken)\.json"
    r"|(byte_maps|emoji|word_pronunciation|word_shape)\.json|dict\.txt|prophetnet\.tokenizer"
    r"|(entity_|target_)?vocab\.json|vocab-(src|tgt)\.json|(vocab|merges)\.txt|bpe\.codes"
    r"|(tokenizer|tiktoken|spiece|spm(_char)?|sentencepiece(\.bpe)?)\.model|(source|target)\.spm"
    rf"|(chat_template|{TEMPLATES}/.*)\.jinja"
    r"|(modules|sentence_[\w-]+_config|config_sentence_transformers)\.json"
)
# Apart from those, such files are usually reports of training. A model opens offline without them.
OTHER_TEXTS = re.compile(r"(?!.*(config|modules|index))[^/]*\.(json|txt)")
# Repositories often hold their weights in several formats, of which only one is needed.
HUB_WEIGHTS = (
    *(SINGLE_FILE, "model*-of-*.safetensors", "model[-_]*.safetensors"),
    *(ADAPTER_WEIGHTS_FILE, f"[0-9]*_*/{SINGLE_FILE}"),
)
# Only the numbered subfolders, which hold the modules of sentence-transformers, belong to a model.
OTHER_FORMATS = tuple(f"[!0-9]*/*.{suffix}" for suffix in ("safetensors", "json", "txt", "model"))


def is_model_folder(folder: Path) -> bool:
    """Return whether `save_pretrained` has written a model, an adapter or a tokenizer there."""
    names = (CONFIG_FILE, ADAPTER_FILE, TOKENIZER_SETTINGS_FILE)
    return any((folder / name).is_file() for name in names)


def model_files(folder: Path, with_weights: bool, is_from_hub: bool = False) -> dict[str, Path]:
    """Return the files of a model, an adapter or a tokenizer by their relative names.

    The result is empty for a folder of the user's that holds none of these.
    """
    own = set() if is_from_hub else _defining_files(folder)
    if not (is_from_hub or own):
        return {}

    def is_wanted(name: str) -> bool:
        if name.endswith(".safetensors"):
            is_usual = is_from_hub and any(map(PurePosixPath(name).match, HUB_WEIGHTS))
            return with_weights and (is_usual or name in own)
        return is_from_hub or name in own or bool(COMPANION_FILES.fullmatch(name))

    names = (CONFIG_FILE, SINGLE_FILE) if (folder / "modules.json").is_file() else ()
    modules = [path for name in names for path in folder.glob(f"[0-9]*_*/{name}")]
    own |= {path.relative_to(folder).as_posix() for path in modules}
    paths = sorted([*folder.iterdir(), *folder.glob(f"{TEMPLATES}/*"), *modules])
    files = {path.relative_to(folder).as_posix(): path for path in paths if path.is_file()}
    return {n: path for n, path in files.items() if SENDABLE_FILES.fullmatch(n) and is_wanted(n)}


def small_files(folder: Path) -> dict[str, Path]:
    """Return the configuration, tokenizer and processor files of a folder by relative name."""
    paths = sorted([*folder.glob("*"), *folder.glob(f"{TEMPLATES}/*")])
    files = {path.relative_to(folder).as_posix(): path for path in paths if path.is_file()}
    return {
        n: path for n, path in files.items() if n == CONFIG_FILE or COMPANION_FILES.fullmatch(n)
    }


def holds_model(folder: Path) -> bool:
    """Return whether the contents of a folder's files show a model, an adapter or a tokenizer."""
    return bool(_defining_files(folder))


def _defining_files(folder: Path) -> set[str]:
    config = read_settings(folder / CONFIG_FILE)
    names = set[str]()
    weights = (SINGLE_FILE, INDEX_FILE, "pytorch_model.bin", "pytorch_model.bin.index.json")
    # One sign is not enough, because a project's own config.json often has a `model_type`.
    signs = (
        "model_type" in config,
        not config.keys().isdisjoint(("transformers_version", "architectures", "pretrained_cfg")),
        bool(config) and any((folder / name).is_file() for name in weights),
        bool(config) and folder.name == BASE_FILES_FOLDER,
    )
    if sum(signs) >= 2:
        names.add(CONFIG_FILE)
        with suppress(JobError):  # The caller finds that the weights are missing.
            names |= {path.name for path in weight_files(folder)}
        names |= set() if SINGLE_FILE in names else {INDEX_FILE}
    if "peft_type" in read_settings(folder / ADAPTER_FILE):
        names |= {ADAPTER_FILE, ADAPTER_WEIGHTS_FILE}
    settings = read_settings(folder / TOKENIZER_SETTINGS_FILE).keys()
    if settings & {"tokenizer_class", "added_tokens_decoder", "model_max_length"}:
        names.add(TOKENIZER_SETTINGS_FILE)
    return names


def read_settings(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file, or an empty one if there is none."""
    with suppress(OSError, ValueError, TypeError):
        return {**json.loads(path.read_bytes())}
    return {}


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
    except ValueError, TypeError:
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
    return Repository(name, revision).cached(file)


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
    refuse_withheld(name)
    with pretrained_errors(name):
        return Repository(name, revision).download(file)


@functools.cache
def download(name: str, revision: str | None = None) -> Path:
    """Return a model's folder in the Hub cache. Each process downloads it at most once."""
    require_package("transformers", f"the Hugging Face model {name}")
    return _download(name, revision, with_weights=True)


def download_snapshot(name: str, revision: str | None, with_weights: bool) -> Path | None:
    """Complete a model in the Hub cache if the Hub can be reached, and return its folder."""
    try:
        from huggingface_hub import utils

        utils.disable_progress_bars()  # The output of a coordinator is shown as an error.
        return _download(name, revision, with_weights)
    except ImportError, JobError:
        return cached_snapshot(name, revision)


def download_companions(
    name: str, revision: str | None, patterns: Collection[str]
) -> tuple[Path, bool]:
    """Download a model's small files. Return its folder, and whether the cache has all of them."""
    folder = download_file(name, revision, CONFIG_FILE).parent
    try:
        with pretrained_errors(name):
            files = Repository(name, folder.name).listing().files
        for file in files:
            if any(PurePosixPath("/", file).match(f"/{pattern}") for pattern in patterns):
                download_file(name, folder.name, file)
    except JobError:
        return folder, False
    return folder, True


def complete_snapshot(
    name: str, revision: str | None, with_weights: bool, is_wanted: Callable[[str], bool]
) -> Path:
    """Download the wanted files of a model, and return its folder. Raise JobError on failure."""
    refuse_withheld(name)
    repository = Repository(name, revision)
    usable = _usable_snapshot(name, revision, with_weights)
    with pretrained_errors(name):
        try:
            listing = repository.listing()
        except Exception as error:
            if usable is None or classify(error) is None:
                raise
            return usable
        fetch = functools.partial(_fetch, repository.at(listing.commit))
        in_parallel(fetch, [*filter(is_wanted, listing.files)])
    repository.remember(listing.commit)
    return repository.snapshot(listing.commit)


def _fetch(repository: Repository, file: str) -> None:
    is_needed = not OTHER_TEXTS.fullmatch(file) or bool(COMPANION_FILES.fullmatch(file))
    try:
        repository.download(file, is_needed)
    except Exception as error:
        if is_needed or classify(error) is None:
            raise


def _usable_snapshot(name: str, revision: str | None, with_weights: bool) -> Path | None:
    """Return the folder of a model that another program may have downloaded completely."""
    found = cached_file(name, revision, CONFIG_FILE) or cached_file(name, revision, ADAPTER_FILE)
    if found is None:
        return None
    names = [path.name for path in found.parent.iterdir() if path.exists()]
    if with_weights:
        return found.parent if has_all_weights(found.parent, names) else None
    return found.parent if any(map(COMPANION_FILES.fullmatch, names)) else None


def _download(name: str, revision: str | None, with_weights: bool) -> Path:
    wanted = [*(f"*.{suffix}" for suffix in TEXT_SUFFIXES), *(HUB_WEIGHTS * with_weights)]

    def is_wanted(file: str) -> bool:
        matches = functools.partial(fnmatchcase, file)
        return any(map(matches, wanted)) and not any(map(matches, OTHER_FORMATS))

    return complete_snapshot(name, revision, with_weights, is_wanted)
