"""Exports a fine-tuned language model as an adapter, or as a replacement for its base model."""

from __future__ import annotations

import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import nn

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.adapter_folder import (
    PEFT_PREFIX,
    apply_adapter,
    base_folder,
    has_only_lora_weights,
    rewrites_base_weights,
)
from coterie.data.pretrained.loading import load_config, load_generation_config, load_tokenizer
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    cached_snapshot,
    download_companions,
    hub_origin,
)
from coterie.data.pretrained.weights import ModelSource, fetch_weights, open_weights
from coterie.data.pretrained.weights_files import TensorFiles
from coterie.errors import JobError
from coterie.llm.export.adapter import (
    check_mergeable,
    is_plain_lora,
    lora_layers_of,
    renaming,
    save_adapter,
)
from coterie.llm.export.base_files import (
    COMPANIONS,
    PROCESSOR_FILES,
    add_stop_tokens,
    copy_companions,
    replace_chat_template,
    update_config,
)
from coterie.llm.export.folder import (
    BOTH_KINDS,
    TOKENIZER_FILES,
    check_reopened,
    check_same_kind,
    copy_tokenizer_files,
    opening_call,
    partial_folder,
)
from coterie.llm.export.merge import NO_ADAPTER, merge_adapter
from coterie.llm.export.streaming import Changes, ModelWriter, ReadRows, rows_of
from coterie.llm.models.description import encoders_of
from coterie.llm.models.model import quantized_bits
from coterie.llm.models.skeleton import weightless_model
from coterie.llm.models.stored_layout import check_stored
from coterie.llm.quantization.quantized import check_readable, quantization_of
from coterie.llm.training.full_modules import COPY
from coterie.llm.training.lora_targets import with_adapter
from coterie.machine.compute.torch_device import fork_random_state
from coterie.serving.loading.in_bits import trained_bits
from coterie.serving.loading.language_run import (
    check_trained,
    load_run_tokenizer,
    locate_base,
    spec_and_root,
)
from coterie.serving.loading.load import read_stored, say_once
from coterie.serving.loading.pretrained import fitting_version, language_source, open_adapter
from coterie.serving.loading.source import Source
from coterie.serving.models import huggingface
from coterie.serving.models.sentence_embeddings import sentence_files
from coterie.serving.outputs.text_formats import writing


def is_language_export(source: Source, merge: bool) -> bool:
    """Return whether a source is a language model's run, or a folder that needs a conversion."""
    if not source.is_huggingface:
        return isinstance(source.spec, LanguageModelSpec)
    folder = base_location(source)
    has_adapter = (source.path / ADAPTER_FILE).is_file()
    quantization = quantization_of(load_config(folder).to_dict())
    is_readable = quantization is not None and quantization.is_readable
    if not (has_adapter or is_readable) or (base := language_source(folder)) is None:
        return False
    if has_adapter and not source.is_adapter:
        return merge
    return merge or is_readable or fitting_version(source.path, base) == 1


def base_location(source: Source) -> Path:
    """Return the folder of a source's base model, which may not exist for one on the Hub."""
    if isinstance(source.spec, LanguageModelSpec):
        name, revision = locate_base(source)
        return cached_snapshot(name, revision) or Path(name)
    return base_folder(source.path) if source.is_adapter else source.path


def export_language_model(
    source: Source, step: str | int, folder: Path, tokenizer: str | None = None, *, merge: bool
) -> str:
    """Write an adapter or a whole model, and return the Python call that opens it.

    A failed export leaves existing files unchanged.
    """
    with torch.no_grad(), fork_random_state():
        is_run = isinstance(source.spec, LanguageModelSpec)
        trained = _open_run(source, step, merge) if is_run else _open_folder(source, merge)
        is_adapter = trained.adapter is not None and not merge
        check_same_kind(folder, is_adapter)
        if is_adapter and trained.bits in (4, 8):
            say_once(
                f"This adapter was trained on a base model in {trained.bits} bits, and gives other "
                "outputs on the original weights. Add --merge to export the model as it was "
                "trained."
            )
        with writing(folder), partial_folder(folder) as partial:
            opened = trained.write_adapter(partial) if is_adapter else trained.write_model(partial)
            _write_tokenizer(trained, source, tokenizer, partial)
    return opening_call(opened, folder, trained.bits)


def write_run_adapter(run: Source, folder: Path) -> None:
    """Write the adapter of a run's best weights, without a tokenizer."""
    with torch.no_grad(), fork_random_state():
        trained = _open_run(run, "best", merge=False)
        save_adapter(trained.adapter, trained.named, trained.rename, folder)


def requantization_warning(source: Source) -> str:
    """Return a warning if rounding a merged model again would remove its adapter, or ""."""
    if isinstance(source.spec, LanguageModelSpec):
        config = ModelSource.without_weights(*spec_and_root(source)).config
    else:
        config = load_config(base_folder(source.path)).to_dict() if source.is_adapter else {}
    if quantization_of(config) is None and not trained_bits(source):
        return ""
    return (
        "The adapter was trained on quantized weights, so quantizing the merged model in the same "
        f"format can erase what it has learned. Pass {source.name} itself to serve and finetune."
    )


@dataclass(frozen=True)
class _Trained:
    """A base model and what training has changed. The weights stay in their files."""

    base: ModelSource
    model: Any  # of the class that was trained
    adapter: Any = None
    weights: Mapping[str, ReadRows] = field(default_factory=dict)
    bits: int | None = None
    is_loaded: bool = False  # whether `model` has its trained values

    @cached_property
    def named(self) -> Any:
        """The model in the class that its checkpoint names."""
        return (
            self.model
            if self.is_loaded
            else weightless_model(replace(self.base, model_version=None))
        )

    @cached_property
    def base_files(self) -> Path:
        """The folder with the base model's small files."""
        name = self.base.name
        commit = self.base.commit
        if self.base.files is not None:
            if (origin := hub_origin(Path(name))) is None:
                return Path(name)
            name, commit = origin
        folder, is_complete = download_companions(name, commit, COMPANIONS)
        if not is_complete:
            say_once(
                f"The Hub cannot be reached, so the export has only the files of {name} that "
                "are in the cache. It may lack the licence."
            )
        return folder

    @cached_property
    def rename(self) -> Callable[[str], str]:
        """The function that gives a trained tensor its name in `named`."""
        return renaming(self.model, self.named)

    def write_adapter(self, folder: Path) -> Any:
        if encoders_of(self.named):  # Its processor then reads the run's chat template.
            for path in (each for name in PROCESSOR_FILES for each in self.base_files.glob(name)):
                shutil.copyfile(path, folder / path.name)
        return save_adapter(self.adapter, self.named, self.rename, folder, self.bits)

    def write_model(self, folder: Path) -> Any:
        check_readable(self.base.name, quantization_of(self.base.config), "merged")
        model = self.named
        pretrained = open_weights(self.base)
        if not self.is_loaded:
            check_stored(model, pretrained.index)
        fetch_weights(pretrained, pretrained.index)
        untied = self._untie(pretrained)
        writer = ModelWriter(model, pretrained, self._changes(untied))
        dtypes = {info.dtype for info in writer.write(folder).values()}
        copy_companions(self.base_files, folder)
        for path in filter(Path.is_dir, sentence_files(self.base_files)):
            shutil.copytree(path, folder / path.name, dirs_exist_ok=True)
        head = getattr(model.get_output_embeddings(), "weight", None)
        is_untied = bool(untied) or any(model.get_parameter(n) is head for n in writer.added)
        update_config(folder, dtypes, is_untied)
        if self.is_loaded:
            check_reopened(model, str(folder))
        return model

    def _untie(self, pretrained: TensorFiles) -> dict[str, ReadRows]:
        """Untie all tied weights if the adapter changes any of them.

        `tie_word_embeddings=False` ends every tie, so each of these weights must be saved.

        Returns:
            For each untied weight, a function that reads its values from the base model's files.
        """
        names_of = defaultdict(list)
        for name, tensor in self.named.named_parameters(remove_duplicate=False):
            names_of[tensor].append(name)
        tied = {tensor: names for tensor, names in names_of.items() if len(names) > 1}
        state = self.named.state_dict(keep_vars=True)
        changed = [*self.weights, *lora_layers_of(self.adapter)] if self.adapter else []
        if not any(state[self.rename(name)] in tied for name in changed):
            return {}
        untied: dict[str, ReadRows] = {}
        for tensor, names in tied.items():
            stored = next(each for each in names if each in pretrained.index)
            for name in names:
                untied[name] = pretrained.places[stored].read
                owner, _, attribute = name.rpartition(".")
                setattr(self.named.get_submodule(owner), attribute, nn.Parameter(tensor.data))
        return untied

    def _changes(self, untied: Mapping[str, ReadRows]) -> Changes:
        state = self.named.state_dict(keep_vars=True)
        own = lora_layers_of(self.adapter) if self.adapter is not None else {}
        layers = {self.rename(name): each for name, each in own.items()}
        check_mergeable(self.named, layers)
        replaced = {state[name]: read for name, read in untied.items()}
        replaced |= {state[self.rename(name)]: read for name, read in self.weights.items()}
        bits = quantized_bits(self.named, self.bits)
        return Changes(
            replaced,
            {state[name]: each for name, each in layers.items()},
            {tensor: bits[tensor] for tensor in bits if tensor not in replaced},
        )


def _open_run(run: Source, step: str | int, merge: bool) -> _Trained:
    spec, root = spec_and_root(run)
    if merge and spec.lora is None:
        raise JobError(NO_ADAPTER)
    _, places = read_stored(run, step, lambda path: TensorFiles.open([path]).places)
    base = ModelSource.of(spec, root)
    model = weightless_model(base)
    adapter = with_adapter(model, spec.lora, base.commit) if spec.lora else None
    index = {name: place.info for name, place in places.items()}
    names = check_trained(run, model if adapter is None else adapter, index)
    if adapter is None:
        return _Trained(base, model, weights={name: places[name].read for name in names})
    for name in names:
        adapter.get_parameter(name).copy_(places[name].read())
    copies = {name: name.replace(COPY, "").removeprefix(PEFT_PREFIX) for name in names}
    weights = {plain: places[name].read for name, plain in copies.items() if COPY in name}
    return _Trained(base, model, adapter, weights, spec.bits)


def _open_folder(source: Source, merge: bool) -> _Trained:
    folder = source.path
    base = language_source(base_location(source))
    assert base is not None
    if not (folder / ADAPTER_FILE).is_file():
        return _Trained(base, weightless_model(base))
    base = replace(base, model_version=fitting_version(folder, base))
    if has_only_lora_weights(folder) and not rewrites_base_weights(folder):
        adapter = apply_adapter(weightless_model(base), folder)
        if is_plain_lora(adapter):
            return _Trained(base, weightless_model(base), adapter, bits=trained_bits(source))
    if not source.is_adapter:
        raise JobError(BOTH_KINDS.format(folder=folder))
    if not merge:
        raise JobError(
            f"The adapter {folder} is not plain LoRA, so it cannot be saved again for this base "
            "model. Use the folder as it is, or export it with --merge."
        )
    # Other kinds of adapters are merged by PEFT, which needs the whole model in memory.
    check_readable(base.name, quantization_of(base.config), "merged")
    merged = merge_adapter(open_adapter(folder, is_compact=False))
    weights = {name: rows_of(values) for name, values in merged.state_dict().items()}
    return _Trained(base, merged, weights=weights, is_loaded=base.model_version != 1)


def _write_tokenizer(trained: _Trained, source: Source, given: str | None, folder: Path) -> None:
    """Give an export the tokenizer, the chat template and the stop token of the trained model."""
    base = trained.base
    is_adapter = (folder / ADAPTER_FILE).is_file()
    has_own = source.is_adapter and (source.path / "tokenizer_config.json").is_file()
    original = None
    with suppress(JobError):  # A folder can be exported without a tokenizer.
        original = load_tokenizer(base.name, base.commit, base.trust_remote_code)
    if given:
        tokenizer = huggingface.load_tokenizer(given, source.root)
    elif isinstance(source.spec, LanguageModelSpec):
        tokenizer = load_run_tokenizer(source)
    elif (tokenizer := load_tokenizer(source.path) if has_own else original) is None:
        return
    if given or has_own or is_adapter:
        for name in TOKENIZER_FILES:
            (folder / name).unlink(missing_ok=True)
        tokenizer.save_pretrained(str(folder))
        if not given:
            origin = (str(source.path), None) if has_own else (base.name, base.commit)
            copy_tokenizer_files(*origin, folder)
    if tokenizer.chat_template != getattr(original, "chat_template", None):
        replace_chat_template(tokenizer, folder)
    load_generation_config(trained.named, base.name, base.commit)
    add_stop_tokens(trained.named.generation_config, tokenizer, folder)
