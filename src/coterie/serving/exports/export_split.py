"""Exports the run of a split model for `from_pretrained`, without holding the model in memory."""

from __future__ import annotations

from pathlib import Path

import torch

from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.data.pretrained.weights_files import (
    TensorFiles,
)
from coterie.errors import JobError
from coterie.llm.export.folder import (
    check_same_kind,
    opening_call,
    partial_folder,
)
from coterie.llm.export.merge import NO_ADAPTER
from coterie.llm.export.streaming import (
    ModelWriter,
    lora_layers_of,
    save_configs,
)
from coterie.llm.model import quantized_bits, with_adapter
from coterie.llm.skeleton import empty_model, placeholder, replace_tensors
from coterie.machine.torch_device import fork_random_state
from coterie.runs.checkpoints.checkpoint import run_checkpoints
from coterie.serving.exports.export_folder import save_run_tokenizer
from coterie.serving.loading.language_run import check_trained, load_run_tokenizer, spec_and_root
from coterie.serving.loading.load import say_once
from coterie.serving.loading.source import Source
from coterie.serving.models import huggingface
from coterie.serving.outputs.predictions import writing


def is_split_run(source: Source) -> bool:
    """Return whether a source is a run that has trained a language model in shards."""
    if not isinstance(source.spec, LanguageModelSpec):
        return False
    folders = run_checkpoints(source.path)
    # The best weights can be written before the first checkpoint.
    return not folders or any((folder / "shards").is_dir() for folder in folders)


def export_split(
    run: Source, step: str | int, folder: Path, tokenizer: str | None = None, *, merge: bool = False
) -> str:
    """Write a run's adapter or its model in float32, and return the Python call that opens it."""
    spec, root = spec_and_root(run)
    if merge and spec.lora is None:
        raise JobError(NO_ADAPTER)
    check_same_kind(folder, is_adapter := spec.lora is not None and not merge)
    stored = run.weights(step)
    say_once(stored.note)
    trained, source = TensorFiles.open(stored.paths), ModelSource.of(spec, root)
    base = empty_model(source)
    replace_tensors(base, lambda tensor: placeholder(tensor, torch.device("cpu")))
    bits = quantized_bits(base, spec.bits)
    with fork_random_state():
        model = with_adapter(base, spec.lora, source.commit) if spec.lora else base
    check_trained(run, model, trained.index)
    with torch.no_grad(), writing(folder), partial_folder(folder) as partial:
        for name in trained.index if spec.lora else ():
            model.get_parameter(name).copy_(trained.read(name))
        if is_adapter:
            model.save_pretrained(str(partial), save_embedding_layers=False)
            if bits:
                say_once(
                    f"This adapter was trained on a base model in {spec.bits} bits, and gives "
                    "other outputs on the original weights. Add --merge to export the model as "
                    "it was trained."
                )
        else:
            writer = ModelWriter(base, open_weights(source), trained, lora_layers_of(model), bits)
            writer.write(partial)
            save_configs(base, source, load_run_tokenizer(run), partial)
        if tokenizer:
            huggingface.load_tokenizer(tokenizer, run.root).save_pretrained(partial)
        else:
            save_run_tokenizer(run, partial)
    return opening_call(model if is_adapter else base, folder)
