"""Renaming a variable of a DDP script changes nothing, or causes a message that names it."""

import json

import pytest

from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.transport.control.messages import DataWarning
from tests.support.ordered_scripts import MEMBERSHIP, STOP, Orders, block, offer_epoch, run

HEAD = """import json, pathlib, types, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
dist.init_process_group("gloo")
torch.manual_seed(0)
model, data = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)), torch.ones(8, 1)
def split(size): return DataLoader(data, size, sampler=DistributedSampler(data))
def trained():
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x in split(2):
        model(x).mean().backward(); optimizer.step(); optimizer.zero_grad()
"""
TAIL = "\npathlib.Path(__file__).with_suffix('.json').write_text(json.dumps(result))"
EVALUATION = """
def evaluate(net, BATCHES, DIVISOR):
    VALUE = torch.zeros(())
    with torch.no_grad():
        for x in BATCHES: VALUE += net(x).mean()
    torch.distributed.all_reduce(VALUE)
    return VALUE.item() / DIVISOR
"""


@pytest.fixture
def outcome(tmp_path_factory, monkeypatch):
    """Runs a script with some names filled in. Returns its result, and its warnings and errors."""
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)

    def run_with(text, **names):
        for placeholder, name in names.items():
            text = text.replace(placeholder, name)
        folder = tmp_path_factory.mktemp("script")
        orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), STOP)
        options = {"launcher": "torchrun", "script_mode": "shared-batches"}
        ending = run(folder, HEAD + text + TAIL, orders, num_agents=2, **options)
        if not (path := folder / "train.json").exists():
            return None, ending
        warnings = [each.text for each in orders.sent if isinstance(each, DataWarning)]
        return json.loads(path.read_text()), " ".join(w for w in warnings if "rank 0" not in w)

    return run_with


def evaluated(outcome, divisor=2, **names):
    text = f"{EVALUATION}trained()\nresult = evaluate(model, split(2), {divisor})"
    return outcome(text, **{"BATCHES": "loader", "DIVISOR": "nprocs", "VALUE": "loss"} | names)


def test_a_world_size_with_another_name_is_named(outcome):
    mean, warnings = evaluated(outcome)
    assert warnings == ""
    total, warnings = evaluated(outcome, DIVISOR="k")
    assert total == pytest.approx(mean / 2)
    assert "`k`, which equals the world size" in warnings


def test_a_count_with_the_name_of_a_world_size_is_named(outcome):
    total, warnings = evaluated(outcome, 5, DIVISOR="count")
    assert warnings == ""
    mean, warnings = evaluated(outcome, 5, DIVISOR="num_tasks")
    assert mean == pytest.approx(2 * total)
    assert "`num_tasks`. Coterie takes that for the world size" in warnings


@pytest.mark.parametrize(
    ("values", "use", "is_warned"),
    [
        ("[0.5, 0.5]", "operator.truediv(both, 2)[1]", True),
        ("[0.5, 0.5]", "both[0] / dist.get_world_size() + operator.truediv(both[1], 2)", True),
        ("[0.5, 3.0]", "both[0] / dist.get_world_size() + both[1]", False),
        ("[0.5, 3.0]", "both[0] / both[1]", False),
        ("[0.5, 0.5]", "both.sum() / len(data)", False),
    ],
)
def test_a_reduced_value_that_may_be_a_mean_or_a_total_is_named(outcome, values, use, is_warned):
    text = f"""trained(); import operator
both = torch.tensor({values})
dist.all_reduce(both)
result = float({use})"""
    _, warnings = outcome(text)
    assert "train.py" in warnings and "ReduceOp.AVG" in warnings if is_warned else not warnings


@pytest.mark.parametrize("name", ["k", "args.k", "config.k"])
def test_a_variable_that_is_assigned_the_world_size_may_have_any_name(outcome, name):
    text = """trained()
args = config = types.SimpleNamespace(); NAME = dist.get_world_size(); mean = torch.tensor(3.0)
dist.all_reduce(mean); result = mean.item() / NAME"""
    assert outcome(text, NAME=name) == (3.0, "")


@pytest.mark.parametrize("name", ["dist", "np"])
def test_a_metric_may_have_the_name_of_a_module(outcome, name):
    assert evaluated(outcome, VALUE=name) == evaluated(outcome)


def test_the_name_of_a_loader_changes_nothing(outcome):
    text = f"""{EVALUATION}trained()
total = evaluate(model, split(2), 5)
share = sum(p.numel() for p in model.parameters()) / dist.get_world_size()
result = total"""
    first, second = (outcome(text, BATCHES=n, DIVISOR="n", VALUE="v") for n in ("loader", "dl"))
    assert first == second
    assert first[0] == evaluated(outcome, 5, DIVISOR="count")[0]


def test_the_samples_of_a_rank_with_another_name_are_named(outcome):
    text = """trained()
def accuracy(NAME):
    correct = torch.tensor(8.0)
    correct /= len(NAME)
    dist.all_reduce(correct, dist.ReduceOp.AVG)
    return correct.item()
result = accuracy(split(2).sampler)"""
    assert outcome(text, NAME="sampler") == (1.0, "")
    result, warnings = outcome(text, NAME="part")
    assert result == 2.0
    assert "`len(part)`, which equals the number of one rank's samples" in warnings


CONDITION = """OPTIMIZER, COUNT = torch.optim.SGD(model.parameters(), 0.1), 2
for i, x in enumerate(split(1)):
    model(x).mean().backward()
    if (i + 1) % COUNT == 0: OPTIMIZER.step(); OPTIMIZER.zero_grad()
result = model.module.weight.item()"""
INNER_LOOP = """optimizer, COUNT = torch.optim.SGD(model.parameters(), 0.1), 2
batches = iter(split(1))
for _ in range(2):
    for _ in range(COUNT): model(next(batches)).mean().backward()
    optimizer.step(); optimizer.zero_grad()
result = model.module.weight.item()"""


def test_the_names_in_a_condition_for_accumulation_change_nothing(outcome):
    usual = outcome(CONDITION, OPTIMIZER="optimizer", COUNT="accum_steps")
    assert usual[0] is not None
    assert outcome(CONDITION, OPTIMIZER="sgd", COUNT="k") == usual


def test_a_count_of_batches_that_equals_the_world_size_is_not_taken_for_it(outcome):
    text = CONDITION.replace("model(x).mean()", "loss = model(x).mean(); (loss / COUNT)")
    text += "\nshown = loss.detach()\ndist.all_reduce(shown)"
    assert "`k`" not in outcome(text, OPTIMIZER="sgd", COUNT="k")[1]
    assert "`num_tasks`. Coterie takes" in outcome(text, OPTIMIZER="sgd", COUNT="num_tasks")[1]


def test_a_count_of_batches_that_is_not_recognised_is_named(outcome):
    assert outcome(INNER_LOOP, COUNT="accum_steps")[0] is not None
    result, error = outcome(INNER_LOOP, COUNT="k")
    assert result is None
    assert "no such condition in the uses of `k`" in error


def test_a_number_that_is_mistaken_for_a_count_of_batches_is_named(outcome):
    text = "NAME = 2\ntrained()\nresult = 7 % NAME"
    assert outcome(text, NAME="period") == (1, "")
    assert "has read that number from `accum_period`" in outcome(text, NAME="accum_period")[1]
