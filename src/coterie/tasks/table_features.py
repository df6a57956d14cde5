"""The first layer of a table's model, which expands a batch of codes to features.

Shape suffixes: B is the number of samples, W of codes, F of features, T of tokens, and E the width
of an embedding.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.column_spec import DEFAULT_WIDTH, ColumnSpec
from coterie.data.features.column_cells import MISSING
from coterie.data.features.table_codes import Code, codes_of, num_tokens
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.loading import load_config, without_warnings
from coterie.data.pretrained.task_model import locate_version
from coterie.data.pretrained.whole_model import build_model, load_model
from coterie.errors import JobError
from coterie.machine.compute.torch_device import move_tensor
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.table_factors import Factors
from coterie.tasks.text_groups import encode_texts, text_lengths, without_padding

WORD_DROPOUT, NOISE_STD = 0.1, 0.4  # Both keep a network from memorising rows by their rare words.


class HashedBag(nn.Module):
    """Sums the embeddings of hashed tokens, and divides by the square root of their number."""

    def __init__(self, num_buckets: int, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(num_buckets, width)
        self.dropout = nn.Dropout(WORD_DROPOUT)
        nn.init.zeros_(self.embedding.weight)  # A bucket that is never trained adds no noise.

    def forward(self, tokens_BT: Tensor) -> Tensor:
        tokens_BT = without_padding(tokens_BT)
        vectors_BTE: Tensor = self.embedding(tokens_BT.clamp(min=0))
        mask_BT = (tokens_BT >= 0).to(vectors_BTE.dtype)
        weights_BT: Tensor = self.dropout(mask_BT) / mask_BT.sum(1, True).clamp(min=1).sqrt()
        total_BE = (weights_BT[:, None] @ vectors_BTE)[:, 0]
        if self.training:
            return total_BE + NOISE_STD * torch.randn_like(total_BE)
        return total_BE


class TableFeatures(nn.Module):
    """Encodes numbers piecewise linearly, categories as one-hot vectors, and tokens as embeddings.

    >>> age = ColumnSpec(name="age", bins=[0, 20, 60], fill=10)
    >>> TableFeatures([age])(torch.tensor([[1.25], [MISSING]])).tolist()
    [[1.0, 0.25, 0.0], [0.5, 0.0, 1.0]]
    """

    def __init__(self, columns: Sequence[ColumnSpec], encoder: Any = None) -> None:
        super().__init__()
        codes = [code for column in columns for code in codes_of(column)]
        rules = [(place, *rule) for place, code in enumerate(codes) for rule in _rules(code)]
        # As a buffer, these constants would be averaged and compressed along with the weights.
        self.rules = torch.tensor(rules, device="cpu").reshape(-1, 4).T.contiguous()
        self.encoder = encoder
        self.bags = nn.ModuleDict()
        self.num_features = len(rules)
        self.spans: list[tuple[int, int]] = []
        self.factor_spans: list[slice] = []  # among the features
        start = len(codes)
        for column in filter(num_tokens, columns):
            if encoder is not None and column.kind == "text":
                check_length(column, encoder)
                self.num_features += encoder.config.hidden_size
            elif column.factors:
                width = column.factors + 1
                num_ids = column.num_buckets + len(column.categories or ())
                self.bags[str(len(self.spans))] = Factors(num_ids, width)
                self.factor_spans.append(slice(self.num_features, self.num_features + width))
                self.num_features += width
            else:
                width = column.width or DEFAULT_WIDTH
                self.bags[str(len(self.spans))] = HashedBag(column.num_buckets, width)
                self.num_features += width
            self.spans.append((start, start := start + num_tokens(column)))

    @property
    def takes_host_inputs(self) -> bool:
        return self.encoder is not None

    def forward(self, codes_BW: Tensor) -> Tensor:
        moved_BW = codes_BW
        device = codes_BW.device if self.encoder is None else device_of(self.encoder)
        if device != codes_BW.device and (self.rules.numel() or self.bags):
            moved_BW = move_tensor(codes_BW, device)
        parts = [self._expand(moved_BW)] if self.rules.numel() else []
        for number, (start, end) in enumerate(self.spans):
            if str(number) in self.bags:
                parts.append(self.bags[str(number)](moved_BW[:, start:end].long()))
            else:
                parts.append(encode_texts(self.encoder, codes_BW[:, start:end].long()))
        return torch.cat(parts, dim=1)

    def _expand(self, codes_BW: Tensor) -> Tensor:
        is_traced = torch.compiler.is_compiling() or type(codes_BW) is not Tensor
        device = codes_BW.device
        rules = (
            self.rules.to(device) if codes_BW.is_cpu or is_traced else _kept_on(device, self.rules)
        )
        places_F, starts_F, limits_F, missing_F = rules.unbind()
        codes_BF = codes_BW.index_select(1, places_F.long())
        features_BF = (codes_BF - starts_F).clamp(0, 1) * (codes_BF <= limits_F)
        return torch.where(codes_BF == MISSING, missing_F, features_BF)


@lru_cache(maxsize=16)
@torch.inference_mode(False)
def _kept_on(device: torch.device, rules: Tensor) -> Tensor:
    return rules.to(device)


def _rules(code: Code) -> Iterator[tuple[float, float, float]]:
    """Yield where each feature starts to rise, above which code it is 0, and its missing value."""
    for n in range(code.size):
        yield (n - 1, n, 0) if code.fill is None else (n, math.inf, min(max(code.fill - n, 0), 1))
    yield 0.0, 0.0, 1.0  # This feature marks a missing value.


def text_columns_lengths(
    columns: Sequence[ColumnSpec], codes_BW: Tensor
) -> list[tuple[int, list[int]]]:
    """Return, for each column of texts, its limit and the number of tokens in each encoded row."""
    widths = [*map(num_tokens, columns)]
    _, *parts = torch.split(codes_BW, [codes_BW.shape[1] - sum(widths), *widths], dim=1)
    pairs = zip(columns, parts, strict=True)
    return [(part.shape[1], text_lengths(part)) for column, part in pairs if column.kind == "text"]


def load_encoder(
    name: str, root: str | Path, with_weights: bool = True, revision: str | None = None
) -> Any:
    """Load a text encoder such as BERT, without its head and pooler."""
    source = locate_version(name, root, revision, with_weights)
    config = load_config(source)
    import transformers

    if type(config) not in transformers.MODEL_FOR_MASKED_LM_MAPPING or config.is_encoder_decoder:
        raise JobError(
            f"{name} is a {config.model_type} model, which is not a text encoder. Choose one such "
            "as sentence-transformers/all-MiniLM-L6-v2 or google-bert/bert-base-uncased."
        )
    options = {"config": config, "dtype": torch.float32, "trust_remote_code": False}
    if with_weights:
        with without_warnings("transformers.modeling_utils", "does not use"):
            encoder = load_model(source, "AutoModel", **options)
    else:
        with pretrained_errors(source):
            encoder = build_model(transformers.AutoModel, **options)
    if "add_pooling_layer" in signature_of(type(encoder)).parameters:
        encoder.pooler = None
    return encoder


def max_encoder_tokens(encoder: Any) -> int:
    """Return the length of the longest text that an encoder reads."""
    positions = getattr(getattr(encoder, "embeddings", None), "position_embeddings", None)
    padding = getattr(positions, "padding_idx", None)  # RoBERTa counts positions from there.
    limit = getattr(encoder.config, "max_position_embeddings", 512)
    return int(limit if padding is None else limit - padding - 1)


def check_length(column: ColumnSpec, encoder: Any) -> None:
    if num_tokens(column) > (limit := max_encoder_tokens(encoder)):
        raise JobError(
            f"The pretrained model reads at most {limit} tokens. Set `max_tokens: {limit}` for "
            f"the column {column.name}."
        )
