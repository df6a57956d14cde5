"""What a tiny copy of a model shows about how its shards must run."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace

import torch

from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.description import blocks_of
from coterie.llm.models.remembered import remembered
from coterie.llm.models.tiny_copy import tiny_copy
from coterie.llm.training.attention import can_share_prefixes, enable_packing, is_fused, is_packed
from coterie.split.shards.flow import Flow, trace_flow


@dataclass(frozen=True)
class Traits:
    """The properties of an architecture, and the tiny copy on which they were measured."""

    flow: Flow
    can_pack: bool  # whether results stay the same when several examples share a row
    tiny: ModelSource
    can_fuse: bool = False  # whether Coterie's attention gives the same results
    can_share: bool = False  # whether examples in a row may share their first tokens


_known: dict[str, Traits] = {}


def traits_of(source: ModelSource) -> Traits:
    """Measure an architecture once. Raise JobError if it has no tiny copy."""
    if source_key(source) not in _known:
        traits = _measured_traits(source)
        tiny = replace(source, config=traits.tiny.config)  # A record may be of another revision.
        traits = replace(traits, tiny=tiny)
        _known[source_key(source)] = _known[source_key(tiny)] = traits
    return _known[source_key(source)]


@remembered
def _measured_traits(source: ModelSource) -> Traits:
    with torch.inference_mode(False):
        tiny, model = tiny_copy(source)
        flow = trace_flow(model.requires_grad_(), blocks_of(model))
        enable_packing(model)
    tiny = replace(tiny, config=json.loads(json.dumps(tiny.config, default=str)))
    return Traits(flow, is_packed(model), tiny, is_fused(model), can_share_prefixes(model))


def source_key(source: ModelSource) -> str:
    """Return a text that identifies a model, whichever files hold its weights."""
    return json.dumps(replace(source, files=None, stamp="").to_json(), default=str)
