"""A script that trains with in-batch negatives, knows nothing of Coterie, and resumes by itself."""

import common
from common import OPTIONS, OUT
from datasets import Dataset
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

model = SentenceTransformer(OPTIONS.pop("folder"))
trainer = SentenceTransformerTrainer(
    model=model,
    args=SentenceTransformerTrainingArguments(str(OUT), **common.ARGUMENTS | OPTIONS),
    train_dataset=Dataset.from_dict(common.make_texts(48, "anchor", "positive")),
    loss=MultipleNegativesRankingLoss(model, gather_across_devices=True),
    callbacks=[common.Failures()],
)
trainer.train(resume_from_checkpoint=any(OUT.glob("checkpoint-*")))
trainer.save_model()
trainer.save_state()
