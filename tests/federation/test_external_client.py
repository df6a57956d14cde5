import numpy as np
import pytest
import torch
import yaml
from typer.testing import CliRunner

from coterie.cli import app
from coterie.errors import JobError
from coterie.federation.external_client import ExternalClient, ModelMismatch
from coterie.sync.privacy.ledger import BudgetSpent
from coterie.tasks import digits
from tests.support.refusals import refusal


@pytest.fixture
def make(tmp_path):
    def make(**keys):
        data = {"call": "coterie.tasks.digits:few_labels", "with": {"agent": 0, "per_class": 1}}
        task = {"model": "coterie.tasks.digits:model", "train": data, "test": data}
        job = {"name": "mine", "task": task, "batch": 10, "until": {"rounds": 2}}
        job["optimizer"] = {"call": "torch.optim:SGD", "with": {"lr": 0.5}}
        (tmp_path / "job.yaml").write_text(yaml.safe_dump(job | keys))
        return ExternalClient(tmp_path / "job.yaml")

    return make


def arrays_of(model):
    return {name: values.numpy().copy() for name, values in model.state_dict().items()}


@pytest.mark.parametrize("is_numbered", [False, True])
def test_a_round_is_the_step_of_plain_pytorch(make, is_numbered):
    model, (images, labels) = digits.model(), digits.few_labels(0, 1).tensors
    sent = {str(n) if is_numbered else k: v for n, (k, v) in enumerate(arrays_of(model).items())}
    found, figures = make(until={"epochs": 3}, agents=2).train(sent)
    (loss := torch.nn.functional.cross_entropy(model(images), labels)).backward()
    torch.optim.SGD(model.parameters(), 0.5).step()
    assert (list(found), figures) == (list(sent), {"train_loss": pytest.approx(loss.item())})
    torch.testing.assert_close(list(found.values()), list(arrays_of(model).values()))


def test_the_servers_proximal_term_shortens_the_update(make):
    client, sent = make(federation={"local_steps": 5}), arrays_of(digits.model())
    near, far = (client.train(sent, mu)[0]["9.bias"] - sent["9.bias"] for mu in (2.0, None))
    assert np.linalg.norm(near) < np.linalg.norm(far) / 2


def test_another_model_is_named(make):
    with pytest.raises(
        ModelMismatch, match=r"sent the shape \(4, .* 0.weight of shape \(16, 1, 3, 3\)"
    ):
        make().train(arrays_of(digits.model(4)))
    with pytest.raises(ModelMismatch, match="sent fc"):
        make().evaluate({"fc": np.zeros(1)})


def test_with_privacy_no_figure_leaves_and_new_processes_share_the_budget(make):
    privacy, sent = {"epsilon": 8, "unit": "record"}, arrays_of(digits.model())
    assert [make(privacy=privacy).train(sent)[1] for _ in range(2)] == [{}, {}]
    assert make(privacy=privacy).evaluate(sent) == {}
    with pytest.raises(BudgetSpent):
        make(privacy=privacy).train(sent)


def test_a_client_counts_toward_the_total_of_its_data(make, tmp_path):
    for name in ("one", "two"):
        client = make(name=name, privacy={"epsilon": 8, "unit": "record"})
        client.train(arrays_of(digits.model()))
    task = yaml.safe_load((tmp_path / "job.yaml").read_text())["task"]
    (tmp_path / "data.yaml").write_text(yaml.safe_dump({"train": task["train"]}))
    shown = CliRunner().invoke(app, ["privacy", str(tmp_path / "data.yaml")])
    assert "epsilon 7.9" in shown.stdout


def test_privacy_that_needs_a_coordinator_is_refused(make):
    with pytest.raises(JobError, match=refusal("flower/privacy")):
        make(privacy={"epsilon": 8})
    with pytest.raises(JobError, match=refusal("flower/algorithm")):
        make(federation={"algorithm": "fedadam"})
    with pytest.raises(JobError, match=refusal("flower/server")):
        make(scheduler="torch.optim.lr_scheduler:ConstantLR")
