"""Trainer and Accelerate scripts whose batches cannot be shared ask for real ranks."""

import pytest

from coterie.errors import JobError
from coterie.scripts.adapters.install import watch_imports
from coterie.scripts.adapters.patching import AdaptedScript, current_script
from tests.support.refusals import refusal
from tests.support.script_threads import STOP, group, run_agents, steps

pytest.importorskip("accelerate", reason="make test-libraries installs it")
HEAD = """
import accelerate, torch, transformers
model, accelerator = torch.nn.Linear(1, 1), accelerate.Accelerator(cpu=True)
sgd = lambda: torch.optim.SGD(model.parameters())
loader = accelerator.prepare(torch.utils.data.DataLoader(torch.ones(32, 1), 8))
def read(*optimizers):
    accelerator.prepare(model, *optimizers)
    list(loader)
def trainer(name, module):
    type(name, (transformers.Trainer,), {"__module__": module})()
"""


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("accelerate.Accelerator(fsdp_plugin=True)", refusal("shared/sharding")),
        ("transformers.TrainingArguments(auto_find_batch_size=True)", refusal("shared/argument")),
        (
            "type('GRPOConfig', (transformers.TrainingArguments,), {'__module__': 'trl'})()",
            refusal("shared/trainer"),
        ),
        ("trainer('KTOTrainer', 'trl.trainer')", refusal("shared/trainer")),
        ("trainer('CrossEncoderTrainer', 'sentence_transformers')", refusal("shared/trainer")),
        ("read(sgd(), sgd())", refusal("shared/optimizers")),
        ("read(torch.optim.LBFGS(model.parameters()))", refusal("shared/optimizer")),
        ("loader.use_stateful_dataloader = True; read(sgd())", refusal("shared/stateful-loader")),
        ("read(sgd())", refusal("shared/loop")),
    ],
)
def test_the_error_says_what_the_script_does(text, message):
    def train(me):
        current_script.set(AdaptedScript(me, me._context))
        exec(HEAD + text, {})

    watch_imports()
    with pytest.raises(JobError, match=message):
        run_agents(train, {"a": [group(1, "a"), *steps(1, 0, 1, {"a": 8}), STOP]})
