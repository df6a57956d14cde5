"""Lets agents in threads use Accelerate, Lightning and Trainer side by side."""

import pytest

from coterie.scripts.adapters.install import watch_imports
from tests.support.shared_losses import STEP_SIZE

accelerate = pytest.importorskip("accelerate", reason="nox -s libraries installs it")
lightning, transformers = pytest.importorskip("lightning"), pytest.importorskip("transformers")
RATE = 0.02


@pytest.fixture(autouse=True)
def separate_threads(monkeypatch, tmp_path):
    """Give each agent's thread the state that the libraries keep for a process."""
    state = accelerate.state
    for kind in (state.GradientState, state.AcceleratorState, state.PartialState):
        monkeypatch.setattr(kind, "_shared_state", state.ThreadLocalSharedDict())
    monkeypatch.setattr(lightning.pytorch.utilities.rank_zero_only, "rank", 0)
    monkeypatch.chdir(tmp_path)
    watch_imports()


def arguments(accumulate):
    return transformers.TrainingArguments(
        per_device_train_batch_size=STEP_SIZE // accumulate,
        gradient_accumulation_steps=accumulate,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        remove_unused_columns=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
