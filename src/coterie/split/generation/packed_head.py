"""Packs the 16-bit head of a shard for the CPU, without a second copy of it in memory.

The head is freed first, and then packed from the model's file in slices. Rows cannot be looked up
in a packed matrix, so tied embeddings are read from that file, one token at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from coterie.data.pretrained.weights_files import TensorFiles
from coterie.llm.generation.linear import FastLinear, LinearWeights, linear_weights, slice_rows
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.machine.compute.memory_limit import release_freed_memory

ReadRows = Callable[[slice], Tensor]


def pack_head(model: Any, weights: TensorFiles) -> None:
    """Replace a plain head by a packed one, if the files hold it in 16 bits under its own name."""
    head = model.get_output_embeddings()
    embeddings = model.get_input_embeddings()
    is_plain = type(head) is nn.Linear and isinstance(embeddings, nn.Embedding)
    if not is_plain or not isinstance(head.weight, FrozenWeight) or not linear_weights(head):
        return
    parameters = model.named_parameters(remove_duplicate=False)
    names = [name for name, each in parameters if each is head.weight and name in weights.index]
    if not names or weights.index[names[0]].dtype.itemsize != 2:
        return
    read = partial(weights.read, names[0])
    if embeddings.weight is head.weight:
        embeddings.padding_idx = None  # It affects only gradients.
        embeddings.register_forward_pre_hook(partial(_read_embeddings, read))
        embeddings(torch.zeros(1, dtype=torch.long))  # drops the table
    del head.weight
    model.set_output_embeddings(_SlicedHead(head, read))


class _SlicedHead(nn.Module):
    def __init__(self, head: nn.Linear, read: ReadRows) -> None:
        super().__init__()
        self.parts = nn.ModuleList()
        num_rows = slice_rows(head.in_features)
        for start in range(0, head.out_features, num_rows):
            release_freed_memory()
            rows = slice(start, min(start + num_rows, head.out_features))
            bias_O = None if head.bias is None else head.bias[rows]
            self.parts.append(FastLinear([LinearWeights.plain(read(rows), bias_O)]))

    def forward(self, inputs: Tensor) -> Tensor:
        return torch.cat([part(inputs) for part in self.parts], -1)


def _read_embeddings(read: ReadRows, module: Any, inputs: tuple[Tensor]) -> Tensor:
    """Give the module a table of only these tokens, so that its own scaling still applies."""
    tokens, indices = torch.unique(inputs[0], return_inverse=True)
    rows = torch.cat([read(slice(token, token + 1)) for token in tokens.tolist()])
    module.weight = nn.Parameter(rows.float(), requires_grad=False)
    return cast(Tensor, indices)
