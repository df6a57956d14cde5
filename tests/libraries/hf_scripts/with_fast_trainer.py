"""A Trainer script that uses a library of speed-ups, and knows nothing of Coterie."""

import common
import speedups
import transformers
from common import OPTIONS, OUT

for path in OPTIONS.pop("recompiled", []):
    speedups.recompile(path)
for name in OPTIONS.pop("patches", []):
    getattr(speedups, name)()
model = common.make_model()
if loss := OPTIONS.pop("loss", ""):
    speedups.fuse_loss(model, getattr(speedups, loss))
defaults = common.ARGUMENTS | {"max_grad_norm": 0.3, "save_steps": 5}
trainer = transformers.Trainer(
    model,
    transformers.TrainingArguments(str(OUT), **defaults | OPTIONS),
    common.collate,
    common.make_rows(37),
    common.make_rows(9, seed=1),
    callbacks=[common.Failures()],
)
trainer.train()
trainer.save_model()
trainer.save_state()
