"""Modules that need more of Lightning's Trainer are refused with the reason."""

from __future__ import annotations

from typing import Any

import pytest
from torch import nn

from coterie.errors import JobError
from coterie.tasks.lightning.module_hooks import check_supported
from tests.support.lightning_modules import Net


def with_method(name: str) -> nn.Module:
    return type("Own", (Net,), {name: lambda self, *_: None})()


class Manual(Net):
    automatic_optimization = False


class Iterating(Net):
    def training_step(self, dataloader_iter: Any) -> Any: ...


@pytest.mark.parametrize(
    ("module", "words"),
    [
        (with_method("backward"), "The Lightning module Own uses backward"),
        (with_method("optimizer_step"), r"so use on_before_optimizer_step or a scheduler\)"),
        (with_method("on_save_checkpoint"), "keep the state in a buffer"),
        (with_method("training_epoch_end"), "use on_train_epoch_end"),
        (with_method("on_later_hook"), "on_later_hook: Coterie does not call this hook"),
        (Manual(), "automatic_optimization = False"),
        (Iterating(), r"training_step\(dataloader_iter\)"),
        (nn.Linear(2, 2), "The Lightning module Linear has no `training_step`"),
    ],
)
def test_what_would_have_no_effect_is_refused(module: nn.Module, words: str) -> None:
    with pytest.raises(JobError, match=words):
        check_supported(module)


@pytest.mark.parametrize("name", ["on_train_start", "on_test_epoch_end", "on_my_own_event"])
def test_other_hooks_are_accepted(name: str) -> None:
    check_supported(with_method(name))
