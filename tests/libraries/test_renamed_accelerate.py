"""How an Accelerate loop spells a look at a batch, or names a number, decides nothing silently."""

import json

import pytest

from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.messages import DataWarning, SendState, StateChunk
from coterie.scripts.user_loop.group_agent import GroupAgent
from tests.support.ordered_scripts import (
    MEMBERSHIP,
    STOP,
    Orders,
    Relaunched,
    block,
    offer_epoch,
    run,
)

pytest.importorskip("accelerate", reason="nox -s libraries installs it")

SCRIPT = """import json, pathlib, torch
from accelerate import Accelerator
torch.manual_seed(0)
accelerator, model = Accelerator(cpu=True), torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
data = torch.utils.data.DataLoader(torch.arange(8.0)[:, None], 4)
model, optimizer, {loader} = accelerator.prepare(model, optimizer, data)
{peek}
step, {highest} = 0, -99.0
for epoch in range(3):
    for x in {loader}:
        loss = model(x).mean()
        accelerator.backward(loss)
        optimizer.step(); optimizer.zero_grad()
        step += 1
    {highest} = max({highest}, model.bias.item())
    line = epoch, step, loss
result = json.dumps([model.weight.item(), step, {highest}])
pathlib.Path(__file__).with_suffix(".json").write_text(result)
"""


def epochs(first, stop):
    return [
        order for at in range(first, stop) for order in (offer_epoch(at), block(2 * at + 1, at))
    ]


@pytest.fixture
def outcome(tmp_path, monkeypatch):
    """Runs the script, and returns its weight, its warnings and its checkpoint."""
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)

    def run_with(*orders, files=None, **parts):
        orders, assembler = Orders(MEMBERSHIP, *orders, STOP), FileAssembler()
        text = SCRIPT.format(**{"loader": "loader", "peek": "", "highest": "best"} | parts)
        (tmp_path / "train.json").unlink(missing_ok=True)
        run(tmp_path, text, orders, files=files or {}, num_agents=2, loss_reduction="mean")
        for each in orders.sent:
            if isinstance(each, StateChunk):
                assembler.add(each)
        warnings = [each.text for each in orders.sent if isinstance(each, DataWarning)]
        return json.loads((tmp_path / "train.json").read_text()), warnings, assembler.files

    return run_with


@pytest.mark.parametrize("name", ["loader", "rows"])
def test_a_look_at_a_batch_changes_nothing(outcome, name):
    weight, warnings, _ = outcome(*epochs(0, 3), loader=name, peek=f"x = next(iter({name}))")
    assert (weight, warnings) == (outcome(*epochs(0, 3))[0], [])


def test_a_look_through_a_variable_changes_nothing_unless_weights_are_loaded(outcome):
    peek = "batches = iter(loader)\nx = next(batches)"
    weight, warnings, _ = outcome(*epochs(0, 3), peek=peek)
    assert (weight, warnings) == (outcome(*epochs(0, 3))[0], [])
    with pytest.raises(Relaunched, match="changes its weights after it has looked"):
        outcome(*epochs(0, 3), peek=f"{peek}\nmodel.bias.data.zero_()")


@pytest.mark.parametrize("name", ["best_bias", "max_bias"])
def test_a_number_is_restored_whatever_its_name(outcome, name):
    save = SendState(group_version=1, ticket=4, includes_model=True)
    *_, files = outcome(*epochs(0, 2), save, highest=name)
    result, warnings, _ = outcome(*epochs(2, 3), files=files, highest=name)
    assert (result, warnings) == (pytest.approx(outcome(*epochs(0, 3))[0]), [])


def test_the_epochs_after_a_limit_do_not_count(outcome):
    (_, step, _), warnings, _ = outcome(*epochs(0, 1))
    assert (step, warnings) == (2, [])
