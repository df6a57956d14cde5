"""Lightning resumes at home from the checkpoint of a job that has run on another machine."""

from contextlib import chdir
from pathlib import Path

import pytest
import torch

from tests.support.started_job import Started, project, submit  # noqa: F401

lightning = pytest.importorskip("lightning")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, index):
        self.log("error", float(self.current_epoch))
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(num_epochs, **options):
    saver = lightning.pytorch.callbacks.ModelCheckpoint("out", monitor="error", save_last=True)
    trainer = lightning.Trainer(
        max_epochs=num_epochs, accelerator="cpu", logger=False, callbacks=[saver]
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(8, 4), 4), **options)
    return saver


@pytest.mark.filterwarnings("ignore")
def test_the_best_checkpoint_is_still_the_best_after_a_resume_at_home():
    job = Started(submit(), may_go_home=False)
    with chdir(job.enter()):
        fit(2)
    assert (job.end(), job.outcome) == ("", "done")
    saver = fit(3, ckpt_path="out/last.ckpt")
    assert saver.best_model_path == str(Path("out/epoch=0-step=2.ckpt").resolve())
    assert saver.best_model_score == 0
