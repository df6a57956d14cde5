"""Models of other libraries as they are: what is learned, what travels, what is kept."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

INPUTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
PAIRS = TensorDataset(INPUTS, INPUTS.argmax(dim=1))


def needs(name: str) -> Any:
    return pytest.importorskip(name, reason=f"needs {name}: nox -s libraries installs it")


def quietly(event: dict[str, Any]) -> None: ...


class TestLightning:
    def test_a_real_module_is_learned_without_its_trainer(self, tmp_path: Path) -> None:
        import coterie
        from coterie.tasks.lightning import configured, scheduled

        lightning = needs("lightning")

        class Net(lightning.LightningModule):  # type: ignore[misc]
            def __init__(self) -> None:
                super().__init__()
                self.inner = nn.Linear(4, 4)

            def training_step(self, batch: Any, batch_idx: int) -> Any:
                loss = nn.functional.cross_entropy(self.inner(batch[0]), batch[1])
                self.log("train_loss", loss, prog_bar=True)
                return loss

            def validation_step(self, batch: Any, batch_idx: int) -> None:
                right = self.inner(batch[0]).argmax(dim=1) == batch[1]
                self.log_dict({"acc": right.float().mean(), "val_loss": 1 - right.float().mean()})

            def configure_optimizers(self) -> Any:
                optimizer = torch.optim.Adam(self.parameters(), lr=0.05)
                return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 10)]

        task = coterie.Lightning("net", Net, PAIRS, PAIRS, metrics=["acc"])
        result = coterie.train(
            task,
            configured,
            16,
            {"acc": 0.9, "epochs": 40},
            scheduler=scheduled,
            runs=tmp_path,
            show=quietly,
        )
        assert result.summary["metrics"]["acc"] >= 0.9


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Classifier", "Regressor"])
def test_estimators_keep_what_scikit_learn_asks_of_its_own(kind: str) -> None:
    from sklearn.utils.estimator_checks import check_estimator

    import coterie.sklearn

    estimator = getattr(coterie.sklearn, kind)(epochs=15, random_state=0)
    checks = check_estimator(estimator, on_fail=None, on_skip=None)
    failed = {check["check_name"] for check in checks if check["status"] == "failed"}
    assert failed == set()
