"""Opens several LoRA adapters as language models that share one copy of their base model."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.data.pretrained.adapter_folder import apply_adapter
from coterie.llm.generation.adapters import Update, attach, lora_update, selecting
from coterie.runs.signature import Signature
from coterie.serving.loading.common_base import common_base, not_plain
from coterie.serving.loading.in_bits import bits_warning, load_in_bits
from coterie.serving.loading.language_run import load_run_base, with_trained
from coterie.serving.loading.load import (
    TrainedModel,
    load_trained,
    move_to_device,
    read_stored,
    read_weights,
    reporting_full_device,
    say_once,
    usable_device,
)
from coterie.serving.loading.open import describe_language_model
from coterie.serving.loading.pretrained import load_adapter_base
from coterie.serving.loading.source import Source
from coterie.serving.models.language_model import LanguageModel


@reporting_full_device()
def open_adapters(
    sources: Sequence[Source],
    step: str,
    device: str | None,
    use: Mapping[str, Any],
    bits: int | None = None,
) -> LanguageModel:
    """Return the model of the first source, whose `others` are those of the remaining sources.

    The sources must have different names. One of them may be the base model itself.
    """
    folder = common_base(sources).folder
    base = _load_base(sources, folder, usable_device(device), bits)
    base.config.name_or_path = str(folder)  # Unlike a Hub ID, it gives the revision's tokenizer.
    adapters = [_read_adapter(source, step, base) for source in sources]
    base = move_to_device(base, device)
    for source, (_, updates) in zip(sources, adapters, strict=True):
        attach(base, source.name, updates)
    models = []
    for source, (version, _) in zip(sources, adapters, strict=True):
        trained = TrainedModel(base, version, source, source.signature() or Signature())
        with selecting(source.name):
            model = describe_language_model(trained, use, adapter=source.name)
        if model is None:
            raise not_plain(f"{source.name} does not generate text here")
        models.append(model)
    return models[0].with_others(models[1:])


def _load_base(sources: Sequence[Source], folder: Path, device: str, bits: int | None) -> Any:
    """Load the base model as a run does if there is one, since its job sets the precision."""
    source = min(sources, key=lambda each: (not each.is_run, not each.is_adapter))
    if bits is not None:
        say_once(bits_warning(source, bits))
        return load_in_bits(source, bits, device)
    if source.is_run:
        return load_run_base(source, device)
    if source.is_adapter:
        return load_adapter_base(source.path, folder, device=device)
    return load_trained(source, device=device).module


def _read_adapter(source: Source, step: str, base: Any) -> tuple[str, dict[str, Update]]:
    """Return a source's version, and its updates by layer. PEFT loads them into a shallow copy."""
    if source.is_run:
        stored, weights = read_stored(source, step, read_weights)
        return stored.version, _updates(source, with_trained(source, base, weights))
    version = source.newest_version()
    if not source.is_adapter:
        return version, {}
    shallow = copy.deepcopy(base, {id(each): each for each in base.parameters()})
    return version, _updates(source, apply_adapter(shallow, source.path))


def _updates(source: Source, module: Any) -> dict[str, Update]:
    from peft.tuners.tuners_utils import BaseTunerLayer

    config = module.active_peft_config
    if config.peft_type != "LORA" or getattr(config, "layer_replication", None):
        raise not_plain(f"{source.name} is another kind of adapter")
    updates = {}
    for name, layer in module.get_base_model().named_modules():
        if isinstance(layer, BaseTunerLayer):
            if (update := lora_update(layer)) is None:
                raise not_plain(f"{source.name} adapts {name} in another way")
            updates[name] = update
    return updates
