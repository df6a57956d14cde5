"""Computes sentence embeddings with the modules that a sentence-transformers folder lists.

Legend of shape suffixes: B texts of a batch, T tokens, D features.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from coterie.errors import JobError, quoted
from coterie.serving.models.model import EMBEDDING
from coterie.serving.models.torch_model import name_outputs

MODULES_FILE = "modules.json"
TRANSFORMER_FILES = tuple(  # Older folders name this file after their architecture.
    f"sentence_{name}_config.json"
    for name in ("bert", "roberta", "distilbert", "camembert", "albert", "xlm-roberta", "xlnet")
)
MODEL_FILE = "config_sentence_transformers.json"
# Older folders have a flag for each pooling mode. The results are concatenated in this order.
POOLING_FLAGS = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
LAST_HIDDEN_STATE = {"method": "forward", "method_output_name": "last_hidden_state"}
# These groups hold the arguments with which the library loads the model and its tokenizer.
LOADING_GROUPS = (
    *("model_args", "tokenizer_args", "config_args"),
    *("model_kwargs", "processor_kwargs", "config_kwargs"),
)
LENGTH_SETTINGS = ("max_length", "model_max_length", "max_seq_length")  # The first one counts.
# These change at most the rounding of an embedding.
NEUTRAL_SETTINGS = {
    *("trust_remote_code", "add_pooling_layer", "attn_implementation", "use_cache"),
    *("dtype", "torch_dtype", "padding", "padding_side", "pad_to_multiple_of", "use_fast"),
}
POOLING_REMEDY = "Pass --use pooling=false to get the token embeddings, and pool them yourself."
LIBRARY_REMEDY = "Compute its embeddings with sentence-transformers itself."
ACTIVATIONS: dict[str, Callable[[], nn.Module]] = {
    each.__name__: each for each in (nn.Identity, nn.Tanh, nn.ReLU, nn.GELU, nn.SiLU, nn.Sigmoid)
}


@dataclass(frozen=True)
class TextSettings:
    """The text preprocessing that a sentence-transformers folder specifies."""

    max_tokens: int | None = None
    prompt: str = ""
    is_lower_case: bool = False

    def apply(self, text: str) -> str:
        """Add the prompt to a text, and lower its case if the model requires that."""
        return (self.prompt + text).lower() if self.is_lower_case else self.prompt + text


class SentenceEncoder(nn.Module):
    """A transformer whose token embeddings are pooled into one embedding for each text."""

    def __init__(
        self,
        transformer: Any,
        modes: Sequence[str],
        head: nn.Module,
        settings: TextSettings,
        keeps_tokens: bool = False,
    ) -> None:
        super().__init__()
        self.transformer = transformer
        self.head = head
        self.config = transformer.config
        self.modes = tuple(modes)
        self.settings = settings
        self.keeps_tokens = keeps_tokens

    def with_tokens(self) -> SentenceEncoder:
        """Return an encoder with the same weights that also returns token outputs."""
        return SentenceEncoder(self.transformer, self.modes, self.head, self.settings, True).eval()

    def forward(self, input_ids: Tensor, attention_mask: Tensor, **others: Tensor) -> Any:
        returned = self.transformer(input_ids, attention_mask=attention_mask, **others)
        pooled = [pool(returned[0].float(), attention_mask, mode) for mode in self.modes]
        kept = name_outputs(returned) if self.keeps_tokens else {}
        return {**kept, EMBEDDING: self.head(torch.cat(pooled, dim=1))}


def pool(tokens_BTD: Tensor, mask_BT: Tensor, mode: str) -> Tensor:
    """Pool token embeddings into one vector per text, ignoring padding on either side.

    >>> pool(torch.tensor([[[1.0], [3.0], [9.0]]]), torch.tensor([[1, 1, 0]]), "mean")
    tensor([[2.]])
    """
    mask_BT1 = mask_BT.unsqueeze(2).to(tokens_BTD.dtype)
    if mode == "max":
        return tokens_BTD.masked_fill(mask_BT1 == 0, -torch.inf).amax(1)
    positions_BT1 = mask_BT1.cumsum(1) * mask_BT1  # They count from 1, and are 0 for padding.
    if mode in ("cls", "lasttoken"):
        wanted = 1 if mode == "cls" else mask_BT1.sum(1, keepdim=True)
        weights_BT1 = mask_BT1 * (positions_BT1 == wanted)
    else:
        weights_BT1 = positions_BT1 if mode == "weightedmean" else mask_BT1
    total_B1 = weights_BT1.sum(1).clamp(min=1)
    total_B1 = total_B1.sqrt() if mode == "mean_sqrt_len_tokens" else total_B1
    return (tokens_BTD * weights_BT1).sum(1) / total_B1


def with_pooling(module: Any, folder: Path) -> nn.Module:
    """Add the modules that a sentence-transformers folder lists after the model, if any.

    Raises JobError for a module or a setting that cannot be applied.
    """
    try:
        return _build(module, folder)
    except JobError:
        raise
    except (OSError, ValueError, LookupError, TypeError, RuntimeError, SafetensorError) as error:
        raise JobError(
            f"The modules in {folder / MODULES_FILE} cannot be loaded: {quoted(error):.300}. "
            "Download the whole folder, with all weights as safetensors."
        ) from error


def has_pooling(folder: Path) -> bool:
    """Return whether a folder declares that its token embeddings are pooled."""
    try:
        return any(kind == "Pooling" for kind, _ in _list_modules(folder))
    except OSError, ValueError, LookupError, TypeError:  # `with_pooling` reports these.
        return False


def sentence_files(folder: Path) -> list[Path]:
    """List the files and subfolders that sentence-transformers adds to a model's folder."""
    parts = [path for _, path in _list_modules(folder) if path.parent == folder]
    files = [folder / name for name in (MODULES_FILE, *TRANSFORMER_FILES, MODEL_FILE)]
    return [path for path in (*files, *parts) if path.exists()]


def _build(module: Any, folder: Path) -> nn.Module:
    listed = _list_modules(folder)
    kinds = [kind for kind, _ in listed]
    if kinds in ([], ["Transformer"]):  # The second is a cross-encoder.
        plain: nn.Module = module
        return plain
    if kinds[:2] != ["Transformer", "Pooling"]:
        raise _unsupported(folder, f"the modules {', '.join(kinds)}")
    whole = _read_optional(folder / MODEL_FILE)
    prompt = whole["prompts"][name] if (name := whole.get("default_prompt_name")) else ""
    pooling = _read_json(listed[1][1] / "config.json")
    if prompt and not pooling.get("include_prompt", True):
        raise _unsupported(folder, "a default prompt that is excluded from pooling")
    layers = [_build_layer(kind, path) for kind, path in listed[2:]]
    if whole.get("truncate_dim"):
        layers.append(_Truncate(whole["truncate_dim"]))
    transformer = module.get_encoder() if module.config.is_encoder_decoder else module.base_model
    settings = _text_settings(folder, prompt)
    head = nn.Sequential(*layers).to(module.device)
    return SentenceEncoder(transformer, _pooling_modes(pooling, folder), head, settings).eval()


def _text_settings(folder: Path, prompt: str) -> TextSettings:
    """Read the settings of the Transformer module, and refuse those that Coterie would ignore."""
    config: Any = next(filter(None, (_read_optional(folder / n) for n in TRANSFORMER_FILES)), {})
    modalities = config.get("modality_config") or {"text": LAST_HIDDEN_STATE}
    if "message" in modalities:  # The library then formats every text as a chat.
        raise _unsupported(folder, "a chat template", LIBRARY_REMEDY)
    task = config.get("transformer_task", "feature-extraction")
    if task != "feature-extraction" or modalities.get("text") != LAST_HIDDEN_STATE:
        raise _unsupported(folder, "another output than the last hidden state", LIBRARY_REMEDY)

    calls = config.get("processing_kwargs") or {}
    settings = {"max_seq_length": config.get("max_seq_length")}
    for group in (*map(config.get, LOADING_GROUPS), calls.get("text"), calls.get("common")):
        settings |= group or {}
    if settings.get("truncation") in (True, "longest_first"):
        del settings["truncation"]
    if unknown := settings.keys() - NEUTRAL_SETTINGS - set(LENGTH_SETTINGS):
        raise _unsupported(folder, f"the setting {min(unknown)}", LIBRARY_REMEDY)
    max_tokens = next(filter(None, map(settings.get, LENGTH_SETTINGS)), None)
    return TextSettings(max_tokens, prompt, bool(config.get("do_lower_case")))


def _list_modules(folder: Path) -> list[tuple[str, Path]]:
    """Return each module's class and folder. Classes of other packages keep their full name."""
    listed = _read_json(folder / MODULES_FILE) if (folder / MODULES_FILE).is_file() else []
    modules = []
    for each in listed:
        is_known = each["type"].startswith("sentence_transformers.")
        kind = each["type"].rpartition(".")[2] if is_known else each["type"]
        modules.append((kind, folder / Path(each["path"]).name))
    return modules


def _pooling_modes(config: Mapping[str, Any], folder: Path) -> list[str]:
    flagged = [mode for flag, mode in POOLING_FLAGS.items() if config.get(flag)]
    modes = config.get("pooling_mode") or flagged or "mean"
    modes = [modes] if isinstance(modes, str) else list(modes)
    if unknown := set(modes) - set(POOLING_FLAGS.values()):
        raise _unsupported(folder, f"the pooling mode {min(unknown)}")
    return modes


def _build_layer(kind: str, path: Path) -> nn.Module:
    config = _read_optional(path / "config.json")
    features = {config.get(key) or EMBEDDING for key in ("module_input_name", "module_output_name")}
    if features != {EMBEDDING} or config.get("use_residual"):
        raise _unsupported(path.parent, f"a {kind} module with a residual or with other features")
    match kind:
        case "Normalize":
            return _Normalize()
        case "Dropout":
            return nn.Identity()
        case "LayerNorm":
            return _with_weights(nn.LayerNorm(config["dimension"]), path, "norm.")
        case "Dense":
            name = config.get("activation_function", "torch.nn.Tanh")
            activation = ACTIVATIONS.get(name.rpartition(".")[2])
            if activation is None or not name.startswith("torch."):
                raise _unsupported(path.parent, f"the activation function {name}")
            sizes = config["in_features"], config["out_features"]
            linear = nn.Linear(*sizes, bias=config.get("bias", True))
            return nn.Sequential(_with_weights(linear, path, "linear."), activation())
    raise _unsupported(path.parent, f"the module {kind}")


def _with_weights(layer: nn.Module, path: Path, prefix: str) -> nn.Module:
    weights = load_file(path / "model.safetensors")
    layer.load_state_dict({name.removeprefix(prefix): value for name, value in weights.items()})
    return layer


class _Normalize(nn.Module):
    def forward(self, embeddings_BD: Tensor) -> Tensor:
        return nn.functional.normalize(embeddings_BD, dim=1)


class _Truncate(nn.Module):
    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def forward(self, embeddings_BD: Tensor) -> Tensor:
        return embeddings_BD[:, : self.size]


def _read_json(path: Path) -> Any:
    return json.loads(path.read_bytes())


def _read_optional(path: Path) -> Any:
    return _read_json(path) if path.is_file() else {}


def _unsupported(folder: Path, what: str, remedy: str = POOLING_REMEDY) -> JobError:
    return JobError(
        f"The sentence-transformers model in {folder} uses {what}, which Coterie cannot apply. "
        + remedy
    )
