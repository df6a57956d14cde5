"""Reads a LoRA adapter that was trained earlier, and continues it in the adapter of a job.

The job's adapter may have a higher rank, another alpha and further layers. It still starts as the
same function, and its checkpoints need neither the earlier adapter nor a rounded base model.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.data.pretrained.adapter_folder import (
    PEFT_PREFIX,
    apply_adapter,
    rewrites_base_weights,
)
from coterie.data.pretrained.file_digests import DIGEST_PREFIX
from coterie.data.pretrained.model_files import ADAPTER_FILE, ADAPTER_WEIGHTS_FILE, read_settings
from coterie.data.pretrained.private_models import is_withheld_folder
from coterie.data.pretrained.received_models import received_model
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.errors import JobError
from coterie.llm.export.adapter import lora_layers_of
from coterie.llm.models.model import adapter_weights
from coterie.llm.models.skeleton import weightless_model
from coterie.llm.training.full_modules import COPY
from coterie.llm.training.lora_targets import as_patterns
from coterie.machine.compute.torch_device import fork_random_state


class NotLora(JobError):
    """An adapter does more than add low-rank updates and replace whole modules."""


@dataclass(frozen=True)
class StartAdapter:
    """A stored adapter. Its description can be sent to an agent that receives its tensors."""

    weights: ModelSource
    lora: LoraSpec  # the smallest adapter that can hold it
    scalings: Mapping[str, float]  # of each layer, by the stored name of its matrix B

    @classmethod
    def of(cls, spec: LanguageModelSpec, root: str | Path) -> StartAdapter | None:
        """Open the adapter from which a job starts, or return None if it has none."""
        if spec.adapter is None:
            return None
        folder = find_adapter(spec.adapter, spec.adapter_revision, root)
        return cls.open(folder, ModelSource.without_weights(spec, root))

    @classmethod
    def open(cls, folder: Path, base: ModelSource) -> StartAdapter:
        """Describe a PEFT folder. Raise JobError if it does not fit, or else NotLora."""
        not_lora = NotLora(
            f"The adapter {folder} is not plain LoRA, so training cannot continue it. Merge it "
            f"with: coterie export {folder} --to huggingface --merge"
        )
        settings = read_settings(folder / ADAPTER_FILE)
        variants = (settings.get(key) for key in ("layer_replication", "use_dora"))
        if rewrites_base_weights(folder) or settings.get("peft_type") != "LORA" or any(variants):
            raise not_lora
        plain = weightless_model(base)
        with fork_random_state():
            model: Any = apply_adapter(weightless_model(base), folder)
        config = model.active_peft_config
        weights = ModelSource(str(folder.absolute())).with_weights([folder / ADAPTER_WEIGHTS_FILE])
        layers = lora_layers_of(model)
        every = {layer for own in layers.values() for layer in own}
        copies = [name for name, _ in model.named_modules() if name.endswith(COPY)]
        names = (name for name, _ in model.named_parameters(remove_duplicate=False))
        own = {_stored_name(name) for name in names if COPY in name or _is_factor(name)}
        if any(each.lora_variant for each in every) or own != open_weights(weights).index.keys():
            raise not_lora
        scalings = {
            f"{name}.{factor}": float(layer.scaling["default"])
            for name, layer in model.named_modules()
            if layer in every
            for factor in ("lora_B.weight", "lora_embedding_B")
        }
        # PEFT may double the rank of fused experts by itself.
        dense = [layer for layer in every if not hasattr(layer, "parameter_name")]
        rank = max((layer.r["default"] for layer in dense), default=config.r)
        lora = LoraSpec(
            rank=rank,
            alpha=rank * max(scalings.values()),
            targets=as_patterns(plain, [name.removesuffix(".weight") for name in layers]),
            full_modules=_short_names(plain, [_stored_name(name) for name in copies]) or None,
        )
        return cls(weights, lora, {name: scalings[name] for name in scalings if name in own})

    def to_json(self) -> dict[str, Any]:
        """Return the description as JSON values."""
        lora = self.lora.model_dump(mode="json")
        return {"weights": self.weights.to_json(), "lora": lora, "scalings": self.scalings}

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> StartAdapter:
        """Restore the result of `to_json`."""
        lora = LoraSpec.model_validate(values["lora"])
        return cls(ModelSource.from_json(values["weights"]), lora, values["scalings"])

    def check_fits(self, model: nn.Module, lora: LoraSpec) -> None:
        """Raise JobError unless a whole model with the adapter `lora` can hold this one."""
        if lora.rank < self.lora.rank:
            raise JobError(
                f"The adapter from which training starts has the rank {self.lora.rank}, so the "
                f"rank {lora.rank} would lose a part of it. Use --lora {self.lora.rank} or more."
            )
        shapes = {_stored_name(name): each.shape for name, each in adapter_weights(model).items()}
        modules = model.named_modules()
        experts = tuple(f"{name}.lora_" for name, m in modules if hasattr(m, "parameter_name"))
        for name, (_, shape) in open_weights(self.weights).index.items():
            # The factors of fused experts interleave their ranks, so they cannot be padded.
            if name not in shapes or (name.startswith(experts) and shapes[name] != shape):
                raise JobError(
                    f"The adapter from which training starts has {name.removeprefix(PEFT_PREFIX)}, "
                    "which `task.lora` does not train in the same way. Use its rank and its "
                    "`full_modules`, or start from a model that `coterie export --merge` has "
                    "written."
                )

    def load_into(self, model: nn.Module, lora: LoraSpec) -> None:
        """Copy the weights into a newly initialized model or shard with the adapter `lora`."""
        stored = open_weights(self.weights)
        for name, parameter in adapter_weights(model).items():
            if (key := _stored_name(name)) in stored.index:
                values = stored.read(key).float()
                if key in self.scalings:
                    values = values * (self.scalings[key] / (lora.effective_alpha / lora.rank))
                parameter.detach()[tuple(map(slice, values.shape))].copy_(values)


def _is_factor(name: str) -> bool:
    factors = ("A.default.weight", "B.default.weight", "embedding_A.default", "embedding_B.default")
    return name.endswith(tuple(f".lora_{each}" for each in factors))


def _stored_name(name: str) -> str:
    """Return the name under which PEFT saves a parameter.

    >>> _stored_name("q.lora_A.default.weight"), _stored_name(f"lm_head{COPY}.weight")
    ('q.lora_A.weight', 'lm_head.weight')
    """
    return name.replace(COPY, "").replace(".default", "")


def _short_names(base: nn.Module, stored_names: list[str]) -> list[str]:
    """Shorten the names of modules to their last part, unless that would match further ones."""
    names = [name.removeprefix(PEFT_PREFIX) for name in stored_names]
    inexact = {name.rpartition(".")[2] for name, _ in base.named_modules() if name not in names}
    pairs = ((name, name.rpartition(".")[2]) for name in names)
    return [*dict.fromkeys(name if short in inexact else short for name, short in pairs)]


def adapter_digest(folder: Path) -> str:
    """Hash the weights and the settings of an adapter, or return "" if a folder has none."""
    total = hashlib.sha256()
    try:
        for name in (ADAPTER_FILE, ADAPTER_WEIGHTS_FILE):
            with (folder / name).open("rb") as file:
                total.update(hashlib.file_digest(file, "sha256").digest())
    except OSError:
        return ""
    return DIGEST_PREFIX + total.hexdigest()


def find_adapter(name: str, revision: str | None, root: str | Path) -> Path:
    """Return this machine's folder with a version of an adapter, or else the run's copy."""

    def is_wanted(folder: Path) -> bool:
        digest = adapter_digest(folder)
        return bool(digest) and revision in (None, digest)

    own = Path(root, Path(name).expanduser())
    if not is_withheld_folder(own.absolute(), root) and is_wanted(own):
        return own
    if (received := received_model(name, revision)) and is_wanted(received):
        return received
    if adapter_digest(own):
        raise JobError(f"The adapter {own} has changed since the run was started. Restore it.")
    raise JobError(
        f"The job needs the adapter {own}, but there is no such folder with {ADAPTER_FILE} and "
        f"{ADAPTER_WEIGHTS_FILE}. Restore it, or correct its path in the job file."
    )
