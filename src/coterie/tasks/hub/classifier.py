"""The model of a table whose one text goes through a pretrained encoder with its own head."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn

from coterie.config.table_spec import TableSpec
from coterie.data.features.table_codes import num_tokens
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.loading import load_config
from coterie.data.pretrained.task_model import locate_pretrained
from coterie.data.pretrained.whole_model import build_model, head_weights, load_model
from coterie.tasks.hub.model import with_classes
from coterie.tasks.hub.padding import SKIPPING_PASS_TOKENS, can_skip_padding, skipping_padding
from coterie.tasks.optimizers import IS_HEAD
from coterie.tasks.table_features import check_length
from coterie.tasks.text_groups import PASS_TOKENS, encode_texts

HEAD_STD = 0.02


class TextClassifier(nn.Module):
    """Passes the codes of a table to a model of `AutoModelForSequenceClassification`."""

    takes_host_inputs = True

    def __init__(self, spec: TableSpec, root: str, is_pretrained: bool) -> None:
        super().__init__()
        source = locate_pretrained(spec, root, with_weights=is_pretrained)
        problem = "single_label_classification" if spec.classes else "regression"
        config = with_classes(source, spec.classes or [spec.label], problem_type=problem)
        import transformers

        kind = transformers.AutoModelForSequenceClassification
        options = {"config": config, "dtype": torch.float32, "trust_remote_code": False}
        if is_pretrained:
            self.model: Any = load_model(source, kind.__name__, new_weights=_new_weights, **options)
        else:
            with pretrained_errors(source):
                self.model = build_model(kind, **options)
        known = [name for _, name in sorted(load_config(source).id2label.items())]
        for parameter in _last_layer(self.model).parameters():
            if spec.classes and sorted(known) == sorted(spec.classes):
                parameter.data = parameter.data[[*map(known.index, spec.classes)]]
            else:
                nn.init.normal_(parameter, std=HEAD_STD if parameter.dim() > 1 else 0.0)
                vars(parameter)[IS_HEAD] = True
        check_length(spec.inputs[0], self.model.base_model)
        self.num_tokens = num_tokens(spec.inputs[0])
        self.mean, self.std = spec.label_mean, spec.label_std
        self.train()

    def forward(self, codes: Tensor) -> Tensor:
        cost = SKIPPING_PASS_TOKENS if can_skip_padding(self.model) else PASS_TOKENS
        logits = encode_texts(self.model, codes[:, -self.num_tokens :].long(), _logits, cost)
        return logits.float() * self.std + self.mean  # 16 bits would not resolve a large mean.

    def exported(self) -> Any:
        """Return a transformers model with the same outputs."""
        layer = _last_layer(model := deepcopy(self.model))
        layer.weight.data *= self.std
        layer.bias.data = layer.bias.data * self.std + self.mean
        return model


def _logits(model: Any, tokens: Tensor) -> Any:
    mask = tokens >= 0
    with skipping_padding(model, mask):
        return model(input_ids=tokens.clamp(min=0), attention_mask=mask.long()).logits


def _new_weights(model: Any) -> set[str]:
    return head_weights(model) | {name for name in model.state_dict() if ".pooler." in name}


def _last_layer(model: Any) -> nn.Linear:
    layers = (each for each in model.modules() if isinstance(each, nn.Linear))
    return [each for each in layers if each.out_features == model.config.num_labels][-1]
