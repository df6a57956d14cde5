"""Describes a pretrained model, and opens its weights wherever this machine can find them."""

from __future__ import annotations

import copy
import functools
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.base_model import check_unchanged, locate, pinned
from coterie.data.pretrained.hub.parallel import in_parallel
from coterie.data.pretrained.loading import load_config
from coterie.data.pretrained.model_files import INDEX_FILE, SINGLE_FILE, indexed_files, weight_files
from coterie.data.pretrained.weights_cache import CachedTensor, WeightsCache, fetch_tensors
from coterie.data.pretrained.weights_files import (
    DTYPE_NAMES,
    DTYPES,
    StoredTensors,
    TensorFiles,
    TensorInfo,
    TensorPlace,
)
from coterie.data.pretrained.weights_hub import HubFile, hub_files
from coterie.errors import JobError

__all__ = ["ModelSource", "StoredTensors", "TensorInfo", "open_weights"]


@dataclass(frozen=True)
class ModelSource:
    """One version of a model. An agent can build a shard from it without the Hub or the folder."""

    name: str  # a Hub ID or an absolute folder
    revision: str | None = None  # a commit on the Hub, or the SHA-256 of a folder's weights
    trust_remote_code: bool = False
    config: Mapping[str, Any] = field(default_factory=dict, hash=False)
    files: tuple[str, ...] | None = None  # the paths of the weights, unless they are on the Hub
    stamp: str = ""  # changes when one of these files does
    model_version: int | None = None  # as in a job, where it selects the model's class

    @classmethod
    def of(cls, spec: LanguageModelSpec, root: str | Path) -> ModelSource:
        """Describe the base model of a job. Only its configuration is downloaded."""
        check_unchanged(spec, root)
        name, _ = locate(spec, root, with_weights=True)
        is_folder = Path(root, name).is_dir()
        revision = spec.revision if is_folder else pinned(spec, root).revision
        exact = spec.model_copy(update={"revision": revision})
        source = replace(cls.without_weights(exact, root), name=name, revision=revision)
        return source._with_files(weight_files(Path(name))) if is_folder else source

    @classmethod
    def without_weights(cls, spec: LanguageModelSpec, root: str | Path) -> ModelSource:
        """Describe only the architecture of a job's base model, which is quick for any size."""
        name, revision = locate(spec, root)
        config = load_config(name, revision, spec.trust_remote_code)
        values = json.loads(json.dumps(config.to_dict()))
        return cls(name, revision, spec.trust_remote_code, values, model_version=spec.model_version)

    @classmethod
    def named(
        cls, name: str | Path, revision: str | None = None, trust_remote_code: bool = False
    ) -> ModelSource:
        """Describe a model by its Hub ID or folder."""
        spec = LanguageModelSpec(
            model=str(name), revision=revision, train="-", trust_remote_code=trust_remote_code
        )
        return cls.of(spec, Path.cwd())

    def with_weights(self, paths: Sequence[Path]) -> ModelSource:
        """Return the same architecture with the weights in other files, such as a run's."""
        return replace(self, revision=self.commit)._with_files(paths)

    def _with_files(self, paths: Sequence[Path]) -> ModelSource:
        files = tuple(str(path.absolute()) for path in paths)
        return replace(self, files=files, stamp=_stamp(files))

    def to_json(self) -> dict[str, Any]:
        """Return the description as JSON values."""
        return asdict(self)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> ModelSource:
        """Restore the result of `to_json`."""
        files = None if values["files"] is None else tuple(values["files"])
        return replace(cls(**values), files=files)

    @property
    def commit(self) -> str | None:
        """The revision to pass to `from_pretrained`, which is None for a folder."""
        return None if ":" in (self.revision or "") else self.revision

    @property
    def cache(self) -> WeightsCache:
        """This machine's cache for these weights."""
        if self.revision and self.commit is None:
            return WeightsCache(self.name, self.revision)
        return WeightsCache(self.name, f"{self.name}@{self.revision}/{self.stamp}")

    def build_config(self) -> Any:
        """Return a new configuration object of transformers."""
        import transformers

        if self.trust_remote_code and "auto_map" in self.config:
            return load_config(self.name, self.commit, trust_remote_code=True)
        if (kind := self.config["model_type"]) not in transformers.CONFIG_MAPPING:
            raise JobError(
                f"transformers {transformers.__version__} does not know the architecture {kind}. "
                "Install the same version on all machines."
            )
        config = transformers.CONFIG_MAPPING[kind].from_dict(copy.deepcopy(dict(self.config)))
        config.name_or_path = self.name
        return config


def open_weights(source: ModelSource) -> TensorFiles:
    """Open a model's weights. A tensor on the Hub is downloaded and cached when it is first read.

    Raises:
        JobError: If this machine cannot find the weights.
    """
    if (local := local_weights(source)) is not None:
        return local
    tensors = cached_tensors(source)
    return TensorFiles({name: TensorPlace(each.info, each, 0) for name, each in tensors.items()})


def peek_weights(source: ModelSource) -> TensorFiles:
    """Open a model's weights to read a few rows. Only those rows are downloaded."""
    weights = open_weights(source)
    places = dict(weights.places)
    for name, (info, file, _) in weights.places.items():
        if isinstance(file, CachedTensor) and file.origin and not file.is_present:
            places[name] = TensorPlace(info, file.origin, file.origin_start)
    return TensorFiles(places)


def fetch_weights(weights: TensorFiles, names: Iterable[str]) -> None:
    """Download tensors that are about to be read, in far fewer requests than one by one."""
    files = (weights.places[name].file for name in names)
    fetch_tensors(file for file in files if isinstance(file, CachedTensor))


def local_weights(source: ModelSource) -> TensorFiles | None:
    """Open a model's whole files if this machine has them all, and otherwise return None."""
    if source.files is None:
        index = HubFile(source.name, source.commit, INDEX_FILE).cached_path()
        names = indexed_files(index) if index else [SINGLE_FILE]
        paths = [HubFile(source.name, source.commit, name).cached_path() for name in names]
        return TensorFiles.open(filter(None, paths)) if all(paths) else None
    with suppress(OSError):
        return _open_unchanged(source.files, source.stamp)
    return None


def cached_tensors(source: ModelSource) -> dict[str, CachedTensor]:
    """Return every tensor of a model as an entry of this machine's cache."""
    cache = source.cache
    tensors = {}
    for name, (dtype, shape, file, start) in tensor_listing(source).items():
        origin = HubFile(source.name, source.commit, file) if file else None
        info = TensorInfo(DTYPES[dtype], tuple(shape))
        tensors[name] = CachedTensor(name, info, cache.path(name), origin, start)
    return tensors


def tensor_listing(source: ModelSource) -> dict[str, Any]:
    """Return the type, shape, file on the Hub and position of every tensor, as JSON values."""
    if (listing := source.cache.read_listing()) is not None:
        return listing
    if source.files is None:
        files = hub_files(source.name, source.commit)
        weights = TensorFiles.joined(in_parallel(TensorFiles.parse, files))
    elif (local := local_weights(source)) is not None:
        weights = local
    else:
        raise JobError(
            f"The safetensors files of {source.name} are missing or have changed. Restore them, or "
            "save the model with save_pretrained, and run the command again."
        )
    listing = {
        name: [DTYPE_NAMES[dtype], shape, file.name if isinstance(file, HubFile) else "", start]
        for name, ((dtype, shape), file, start) in weights.places.items()
    }
    if local_weights(source) is None:
        source.cache.write_listing(listing)
    return listing


@functools.lru_cache(maxsize=2)
def _open_unchanged(files: tuple[str, ...], stamp: str) -> TensorFiles:
    """Open files and keep them open, because an active run replaces its weights."""
    if not files or _stamp(files) != stamp:
        raise FileNotFoundError(files)
    return TensorFiles.open(map(Path, files))


def _stamp(files: Sequence[str]) -> str:
    statuses = [Path(file).stat() for file in files]
    facts = [(status.st_ino, status.st_size, status.st_mtime_ns) for status in statuses]
    return hashlib.sha256(json.dumps([files, facts]).encode()).hexdigest()
