"""A script for TRL's GRPOTrainer that knows nothing of Coterie, and resumes by itself."""

import common
from common import OPTIONS, OUT
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer


def count_ones(completions, **_):
    return [float(completion.count("1")) for completion in completions]


folder = OPTIONS.pop("folder")
trainer = GRPOTrainer(
    model=folder,
    reward_funcs=count_ones,
    args=GRPOConfig(str(OUT), max_completion_length=6, **common.ARGUMENTS | OPTIONS),
    train_dataset=Dataset.from_dict(common.make_texts(12, "prompt")),
    callbacks=[common.Failures()],
)
trainer.train(resume_from_checkpoint=any(OUT.glob("checkpoint-*")))
trainer.save_model()
trainer.save_state()
