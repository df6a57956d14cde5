"""Trainer and Accelerate scripts whose batches cannot be shared ask for real ranks."""

import pytest

from coterie.errors import JobError
from coterie.scripts.adapters.install import watch_imports
from coterie.scripts.adapters.patching import AdaptedScript, current_script
from tests.support.refusals import refusal
from tests.support.script_threads import STOP, group, run_agents, steps

pytest.importorskip("accelerate", reason="nox -s libraries installs it")
HEAD = """
import accelerate, torch, transformers
model, accelerator = torch.nn.Linear(1, 1), accelerate.Accelerator(cpu=True)
sgd = lambda: torch.optim.SGD(model.parameters())
loader = accelerator.prepare(torch.utils.data.DataLoader(torch.ones(32, 1), 8))
def read(*optimizers):
    accelerator.prepare(model, *optimizers)
    list(loader)
"""


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("accelerate.Accelerator(fsdp_plugin=True)", refusal("shared/sharding")),
        ("transformers.TrainingArguments(auto_find_batch_size=True)", refusal("shared/argument")),
        ("read(sgd(), sgd())", refusal("shared/optimizers")),
        ("read(torch.optim.LBFGS(model.parameters()))", refusal("shared/optimizer")),
        ("loader.use_stateful_dataloader = True; read(sgd())", refusal("shared/stateful-loader")),
        ("read(sgd())", refusal("shared/loop")),
    ],
)
def test_the_error_says_what_the_script_does(text, message):
    with pytest.raises(JobError, match=message):
        run(HEAD + text)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:You are importing from 'trl.experimental'")
@pytest.mark.parametrize(
    ("module", "name"),
    [
        *(
            ("trl", f"{name}Config")
            for name in ("GRPO", "AsyncGRPO", "RLOO", "KTO", "Distillation")
        ),
        ("trl.experimental.online_dpo", "OnlineDPOConfig"),
        ("trl.experimental.gkd", "GKDConfig"),
        ("trl.experimental.async_distillation", "AsyncDistillationConfig"),
        ("trl.experimental.sdft", "SDFTConfig"),
        ("trl.experimental.sdpo", "SDPOConfig"),
        ("sentence_transformers", "SentenceTransformerTrainingArguments"),
        ("sentence_transformers", "CrossEncoderTrainingArguments"),
    ],
)
def test_the_arguments_of_a_trainer_that_needs_whole_batches_are_refused(module, name):
    arguments = find(module, name)
    with pytest.raises(JobError, match=refusal("shared/trainer")):
        run("arguments(use_cpu=True)", arguments=arguments)


@pytest.mark.filterwarnings("ignore:You are importing from 'trl.experimental'")
@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("trl", "KTOTrainer"),
        ("trl.experimental.gkd", "GKDTrainer"),
        ("trl.experimental.gold", "GOLDTrainer"),
        ("sentence_transformers", "CrossEncoderTrainer"),
    ],
)
def test_a_subclass_of_such_a_trainer_is_refused_with_any_arguments(module, name):
    own = type("Own", (find(module, name),), {})
    with pytest.raises(JobError, match=refusal("shared/trainer")):
        run("import transformers; transformers.Trainer.__init__(own.__new__(own))", own=own)


def find(module, name):
    found = getattr(pytest.importorskip(module), name, None)
    return found or pytest.skip(f"This version of {module} has no {name}.")


def run(text, **names):
    def train(me):
        current_script.set(AdaptedScript(me, me._context))
        exec(text, names)

    watch_imports()
    run_agents(train, {"a": [group(1, "a"), *steps(1, 0, 1, {"a": 8}), STOP]})
