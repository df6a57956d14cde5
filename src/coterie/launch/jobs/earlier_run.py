"""Lets a job start from an earlier run or a PEFT adapter, or have one as its teacher.

An adapter is carried forward beside its base model, because rounding a merged model can erase what
the adapter has learned. What the job needs is copied, so the earlier run may change or be deleted.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from coterie.config.job import load_job
from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.data.pretrained.hub.failures import DownloadError
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    ADAPTER_WEIGHTS_FILE,
    CONFIG_FILE,
    TOKENIZER_SETTINGS_FILE,
    download_file,
    hub_origin,
    is_hub_name,
    read_settings,
)
from coterie.errors import JobError
from coterie.runs.folder.newest_run import names_run
from coterie.runs.folder.parent import COPY_PARENT_FILE, Parent
from coterie.runs.log.event_log import WARNING_PREFIX

if TYPE_CHECKING:
    from coterie.launch.jobs.finetune_settings import FinetuneSettings
    from coterie.serving.loading.source import Source

BASE_KEYS = {"model", "revision", "model_version", "adapter", "chat_template", "bits"}
TEACHER_KEYS = {
    "model": "teacher",
    "adapter": "teacher_adapter",
    "bits": "teacher_bits",
    "revision": "teacher_revision",
    "adapter_bits": "teacher_adapter_bits",
}


@dataclass(frozen=True)
class EarlierModel:
    """The keys of a job's `task` that describe a model exactly as its training has left it."""

    keys: dict[str, Any] = field(default_factory=dict)
    lora: LoraSpec | None = None  # if it has an adapter
    source: Source | None = None  # unless a resumed run already has the copy

    def start_keys(self, settings: FinetuneSettings) -> dict[str, Any]:
        """Return the keys with which training continues this model in the chosen settings."""
        keys = self.keys | ({"bits": settings.bits} if settings.bits else {})
        if self.lora is None:
            return keys
        rank = settings.lora or self.lora.rank
        scaling = self.lora.effective_alpha / self.lora.rank
        full = [*dict.fromkeys([*(self.lora.full_modules or ()), *settings.full_module_names])]
        values = {
            "alpha": None if scaling == 2 else scaling * rank,
            "modules": self.lora.modules,
            "full_modules": full or None,
        }
        given = {key: value for key, value in values.items() if value}
        return keys | {"lora": {"rank": rank, **given} if given else rank}

    def teacher_keys(self, bits: int | None) -> dict[str, Any]:
        """Return the keys that make this model a teacher."""
        keys = self.keys | ({"bits": bits} if bits else {})
        if self.source and self.keys.get("bits") in (4, 8):
            keys["adapter_bits"] = self.keys["bits"]
        return {TEACHER_KEYS[key]: value for key, value in keys.items() if key in TEACHER_KEYS}

    def teacher_warning(self, settings: FinetuneSettings) -> list[str]:
        """Warn if the teacher gets other weights than those that it was trained with."""
        bits = settings.teacher_bits
        trained = self.keys.get("bits")
        if self.source is None or bits in (None, trained) or not {bits, trained} & {4, 8}:
            return []
        from coterie.serving.loading.in_bits import rounding_warning

        text = rounding_warning("The teacher", "--teacher-bits", bits, "Remove the option")
        return [WARNING_PREFIX + text]

    def describe(self, role: str) -> list[str]:
        """Say where the copy of this model is."""
        if self.source is None:
            return []
        path = self.source.path
        if "adapter" not in self.keys:
            return [f"The {role} is {path}, saved in {self.keys['model']}."]
        bits = f" It was trained in {self.keys['bits']} bits." if "bits" in self.keys else ""
        return [f"The {role} is {path}, whose adapter is saved in {self.keys['adapter']}.{bits}"]


def find_earlier_run(model: str, runs: Path) -> Source | None:
    """Return the run or the adapter that `model` names, or None if it names a whole model."""
    path = Path(model)
    if path.is_file() or (path / CONFIG_FILE).is_file():
        return None
    if not ((path / ADAPTER_FILE).is_file() or names_run(model, runs) or _is_hub_adapter(model)):
        return None
    from coterie.serving.loading.source import Source

    source = Source.find(model, runs)
    if source.is_adapter:
        return source
    if not isinstance(source.spec, LanguageModelSpec):
        raise JobError(
            f"The run {source.path} has no task of the kind `language_model`. To start from it, "
            f"name its base model, and add: --from {model}"
        )
    return None if source.spec.model == model else source  # A run may be named after its model.


def _is_hub_adapter(name: str) -> bool:
    for file in (CONFIG_FILE, ADAPTER_FILE) if is_hub_name(name) else ():
        try:
            download_file(name, None, file)
        except DownloadError:
            raise
        except JobError:  # Loading the model explains the problem.
            continue
        return file == ADAPTER_FILE
    return False


def earlier_start(
    model: str, settings: FinetuneSettings, runs: Path, resumed: Sequence[Path]
) -> EarlierModel | None:
    """Copy the tuned model from which a job starts, unless one of the `resumed` runs has a copy."""
    if kept := _resumed_model(model, resumed, is_teacher=False):
        return kept
    if (source := find_earlier_run(model, runs)) is None:
        return None
    carried = None if settings.full else _carried(source)
    if carried and carried.lora and (settings.lora or carried.lora.rank) < carried.lora.rank:
        if settings.bits not in (None, 32):
            raise JobError(
                f"{source.name} has an adapter of rank {carried.lora.rank}. With a lower rank it "
                f"has to be merged, and --bits {settings.bits} would then round it away. Remove "
                "--lora or --bits."
            )
        carried = None
    return _exact_model(source, carried, settings.bits)


def earlier_teacher(
    settings: FinetuneSettings, runs: Path, resumed: Sequence[Path]
) -> EarlierModel | None:
    """Copy a job's tuned teacher, unless one of the `resumed` runs has a copy."""
    if settings.teacher is None:
        return None
    if kept := _resumed_model(settings.teacher, resumed, is_teacher=True):
        return kept
    if (source := find_earlier_run(settings.teacher, runs)) is None:
        return None
    return _exact_model(source, _carried(source), settings.teacher_bits)


def _exact_model(source: Source, carried: EarlierModel | None, bits: int | None) -> EarlierModel:
    # In 32 bits, only a merged model has the rounded weights that the adapter has corrected.
    if carried and not (bits == 32 and carried.keys.get("bits") in (4, 8)):
        return carried
    return EarlierModel({"model": merged_model(source).as_posix()}, source=source)


def _resumed_model(model: str, folders: Sequence[Path], is_teacher: bool) -> EarlierModel | None:
    """Return the copy of `model` that the first of some runs has used, whatever it is by now."""
    copy = re.compile(rf"{re.escape(Path(model).resolve().name)}-[0-9a-f]{{12}}")
    for spec in _stored_tasks(folders):
        keys = spec.model_dump(include=BASE_KEYS, exclude_none=True)
        if is_teacher:
            teaching = spec.distillation
            keys = {key: getattr(teaching, name, None) for key, name in TEACHER_KEYS.items()}
            keys = {key: value for key, value in keys.items() if value}
        if copy.fullmatch(keys.get("adapter", "")):
            return EarlierModel(keys, spec.lora)
        if copy.fullmatch(keys.get("model", "")):
            return EarlierModel({"model": keys["model"]})
    return None


def _stored_tasks(folders: Sequence[Path]) -> Iterator[LanguageModelSpec]:
    for folder in folders:
        with suppress(JobError):
            if isinstance(task := load_job(folder / "job.yaml").task, LanguageModelSpec):
                yield task


def _carried(source: Source) -> EarlierModel | None:
    """Copy a source's adapter, or return None if it has none that training can continue."""
    from coterie.data.pretrained.base_model import locate
    from coterie.data.pretrained.chat_settings import add_processor_template
    from coterie.data.pretrained.weights import ModelSource
    from coterie.llm.models.model import load_base_tokenizer
    from coterie.llm.training.start_adapter import NotLora, StartAdapter

    if isinstance(source.spec, LanguageModelSpec) and source.spec.lora is None:
        return None
    keys, tokenizer = _adapter_base(source) if source.is_adapter else _run_base(source)
    trusts = getattr(source.spec, "trust_remote_code", False)
    base = LanguageModelSpec(**keys, train="-", trust_remote_code=trusts)
    own = load_base_tokenizer(base, ".")
    if tokenizer is not None:
        if tokenizer.get_vocab() != own.get_vocab():
            return None
        add_processor_template(own, *locate(base, "."))
        if tokenizer.chat_template and tokenizer.chat_template != own.chat_template:
            keys["chat_template"] = tokenizer.chat_template
    found: list[StartAdapter] = []

    def write(draft: Path) -> None:
        _write_adapter(source, draft)
        found.append(StartAdapter.open(draft, ModelSource.without_weights(base, ".")))

    try:
        keys["adapter"] = _saved(source, write).as_posix()
    except NotLora:
        return None
    return EarlierModel(keys, found[0].lora, source)


def _run_base(source: Source) -> tuple[dict[str, Any], Any]:
    """Return the keys of a run's base model, and the run's tokenizer."""
    from coterie.serving.loading.language_run import load_run_tokenizer, locate_base, spec_and_root

    spec = spec_and_root(source)[0]
    keys = spec.model_dump(include={"revision", "bits"}, exclude_none=True)
    return {"model": _name_here(spec.model, locate_base(source)[0]), **keys}, load_run_tokenizer(
        source
    )


def _adapter_base(source: Source) -> tuple[dict[str, Any], Any]:
    """Return the keys of a PEFT folder's base model, and its own tokenizer if it has one."""
    from coterie.data.pretrained.adapter_folder import base_folder, changes_base_weights
    from coterie.data.pretrained.loading import load_tokenizer
    from coterie.serving.loading.pretrained import adapter_version

    changes_base_weights(source.path)  # It refuses the adapters of other tasks.
    folder = base_folder(source.path)
    written = read_settings(source.path / ADAPTER_FILE)["base_model_name_or_path"]
    name, commit = hub_origin(folder) or (_name_here(written, str(folder.resolve())), None)
    keys = {
        "model": name,
        "revision": commit,
        "model_version": adapter_version(source.path, folder),
    }
    has_tokenizer = (source.path / TOKENIZER_SETTINGS_FILE).is_file()
    tokenizer = load_tokenizer(source.path) if has_tokenizer else None
    return {key: value for key, value in keys.items() if value}, tokenizer


def _name_here(written: str, located: str) -> str:
    """Keep the name of a base model, unless it means something else in this working directory."""
    if not Path(located).is_absolute() or Path(written).resolve() == Path(located):
        return written
    return Path(located).as_posix()


def _write_adapter(source: Source, folder: Path) -> None:
    from coterie.serving.exports.export_language_model import write_run_adapter

    folder.mkdir()
    if source.is_adapter:
        for name in (ADAPTER_FILE, ADAPTER_WEIGHTS_FILE):
            shutil.copyfile(source.path / name, folder / name)
        return
    write_run_adapter(source, folder)
    # PEFT writes sets in an order that differs between processes, which would rename the folder.
    config = read_settings(folder / ADAPTER_FILE)
    config["target_modules"] = sorted(config["target_modules"] or ())
    (folder / ADAPTER_FILE).write_text(json.dumps(config, indent=2, sort_keys=True), "utf-8")
    (folder / "README.md").unlink(missing_ok=True)


def merged_model(source: Source) -> Path:
    """Export a run's best weights, or an adapter, as a whole model into the working directory."""
    from coterie.serving.exports.export_language_model import export_language_model

    has_adapter = source.is_adapter or getattr(source.spec, "lora", None) is not None
    return _saved(source, partial(export_language_model, source, "best", merge=has_adapter))


def _saved(source: Source, write: Callable[[Path], object]) -> Path:
    """Write a folder that is named after its content, so that it never replaces another job's."""
    try:
        with TemporaryDirectory(prefix=".merging-", dir=".") as temporary:
            write(draft := Path(temporary, "model"))
            digest = _digest(draft)
            folder = Path(f"{source.name}-{digest[:12]}")
            if not folder.exists():
                draft.rename(folder)
            elif _digest(folder) != digest:
                raise JobError(f"{folder} has been changed since it was saved. Rename the folder.")
            if source.is_run:
                weights = source.weights()
                parent = Parent.of_weights(source.path, weights.version, weights.paths)
                parent.write(folder, COPY_PARENT_FILE)
    except OSError as error:
        raise JobError(
            f"The model of {source.path} cannot be saved in {Path.cwd()} ({error.strerror}). Use "
            "another working directory."
        ) from None
    return folder


def _digest(folder: Path) -> str:
    total = hashlib.sha256()
    for path in filter(Path.is_file, sorted(folder.glob("[!.]*"))):
        with path.open("rb") as file:
            total.update(hashlib.file_digest(file, "sha256").digest())
    return total.hexdigest()
