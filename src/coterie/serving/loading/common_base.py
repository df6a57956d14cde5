"""Checks that several sources are LoRA adapters of one base model, without loading its weights."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from coterie.config.language_model import LanguageModelSpec
from coterie.config.support import unsupported
from coterie.data.pretrained.adapter_folder import base_bits, base_folder, changes_base_weights
from coterie.data.pretrained.base_model import check_unchanged
from coterie.data.pretrained.loading import load_config
from coterie.data.pretrained.model_files import download
from coterie.errors import JobError
from coterie.llm.models.description import model_class
from coterie.llm.models.model import MIN_END_BITS
from coterie.serving.loading.language_run import locate_base, spec_and_root
from coterie.serving.loading.pretrained import adapter_version
from coterie.serving.loading.source import Source


class Base(NamedTuple):
    """The base model of a source, and how the source loads it."""

    folder: Path
    auto_class: str
    bits: int | None = None  # set if its weights are rounded to 8 or 4 bits
    runs_own_code: bool = False

    def describe(self) -> tuple[str, ...]:
        """Return a phrase for each field."""
        is_on_hub = self.folder.parent.name == "snapshots"
        name = self.folder.parent.parent.name.removeprefix("models--").replace("--", "/")
        return (
            f"{name} at revision {self.folder.name}" if is_on_hub else str(self.folder),
            f"the class {self.auto_class}",
            f"{self.bits}-bit weights" if self.bits else "unquantized weights",
            "`trust_remote_code`" if self.runs_own_code else "the code of transformers",
        )


def common_base(sources: Sequence[Source]) -> Base:
    """Return the base model of all sources, or raise JobError with the reason why there is none."""
    first, *others = map(_base_of, sources)
    for source, base in zip(sources[1:], others, strict=True):
        for expected, found in zip(first.describe(), base.describe(), strict=True):
            if found != expected:
                detail = f"{sources[0].name} uses {expected}, but {source.name} uses {found}"
                raise JobError(unsupported("serve-several/bases", detail))
    runs = [spec_and_root(each) for each in sources if each.is_run]
    for spec, root in runs:
        if spec.revision != runs[0][0].revision:  # Loading the base checks the first run.
            check_unchanged(spec, root)
    return first


def _base_of(source: Source) -> Base:
    if source.is_adapter:
        if changes_base_weights(source.path):
            raise not_plain(
                f"{source.name} has other weights too, or changes those of its base model"
            )
        folder = base_folder(source.path)
        auto_class = model_class(load_config(folder), adapter_version(source.path, folder))
        return Base(folder.resolve(), auto_class, base_bits(source.path))
    if source.is_huggingface:
        return Base(source.path.resolve(), model_class(load_config(source.path)))
    if not isinstance(spec := source.spec, LanguageModelSpec) or spec.lora is None:
        raise not_plain(f"{source.name} was not fine-tuned with LoRA")
    if spec.lora.full_modules:
        raise not_plain(f"{source.name} has also trained whole modules")
    name, revision = locate_base(source)
    folder = Path(name) if Path(name).is_absolute() else download(name, revision)
    config = load_config(name, revision, spec.trust_remote_code)
    bits = spec.bits if spec.bits and spec.bits < MIN_END_BITS else None
    runs_own_code = spec.trust_remote_code and bool(getattr(config, "auto_map", None))
    return Base(folder.resolve(), model_class(config, spec.model_version), bits, runs_own_code)


def not_plain(detail: str) -> JobError:
    """Return the error for a source that cannot share its base model."""
    return JobError(unsupported("serve-several/kinds", detail))
