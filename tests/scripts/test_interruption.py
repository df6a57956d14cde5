"""A stop interrupts a hand-written loop as Python would, and a resume runs the rest once."""

import signal

import pytest
import torch

from tests.support.ordered_scripts import CTRL_C, MEMBERSHIP, SAVE, STOP, Orders, offer_epoch, run
from tests.support.script_threads import steps

HEAD = """
import signal, sys, torch, coterie
me, model = coterie.join(), torch.nn.Linear(1, 1)
torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
def train(x):
    optimizer.zero_grad()
    (model(x) - 1).square().mean().backward()
    optimizer.step()
def report(*words):
    me.print("report", *words, model.bias.item())
"""
PREPARE = """
loader = torch.utils.data.DataLoader(torch.ones(8, 1), batch_size=4)
model, optimizer, loader = me.prepare(model, optimizer, loader)
"""
EPOCHS = """
for epoch in me.epochs(3):
    for x in loader:
        train(x)
    scheduler.step()
    report(epoch)
"""
RANGE = EPOCHS.replace("me.epochs", "range")
COUNTED = """
step = 0
while step < 6:
    for x in loader:
        train(x)
        step += 1
        report(step)
"""
DRAWN = """
batches = me.batches(lambda: torch.ones(4, 1), 4)
model, optimizer, get_batch = me.prepare(model, optimizer, batches)
for step in range(6):
    train(get_batch())
    report(step)
"""
ROLLOUTS = """
for number, num_steps in me.rollouts(model, optimizer, 3, 8):
    train(torch.ones(num_steps, 1))
"""
ENDING = 'report("ending")\n'
SIGTERM = CTRL_C.model_copy(update={"signal": "SIGTERM"})


@pytest.fixture(autouse=True)
def _restore_process():
    num_threads, handler = torch.get_num_threads(), signal.getsignal(signal.SIGINT)
    yield
    torch.set_num_threads(num_threads)
    signal.signal(signal.SIGINT, handler)


def train(first, stop, per_epoch=2):
    return steps(1, first, stop, {"agent-0": 4}, per_epoch)


def reports(orders):
    return [line for line in orders.kinds() if line.startswith("report")]


def words(folder, text, stop):
    """Stop a script in its second epoch, and return the first word of each report."""
    orders = Orders(MEMBERSHIP, *train(0, 3), stop)
    assert run(folder, HEAD + PREPARE + text, orders) == "the script ended"
    assert orders.kinds()[-1] == "goodbye"
    return [line.split()[1] for line in reports(orders)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_steps", "has_asked_for_batch"),
    [(1, False), (2, False), (2, True), (3, False), (6, False)],
    ids=["first step", "end of epoch", "between epochs", "within epoch", "last step"],
)
@pytest.mark.parametrize("loop", [EPOCHS, RANGE, COUNTED], ids=["epochs", "range", "counted"])
def test_a_stop_and_a_resume_report_what_one_run_does(
    tmp_path, loop, num_steps, has_asked_for_batch
):
    text, end = HEAD + PREPARE + loop + ENDING, (offer_epoch(3), STOP)
    run(tmp_path, text, whole := Orders(MEMBERSHIP, *train(0, 6), *end))
    offers = [offer_epoch(1)] * has_asked_for_batch
    run(tmp_path, text, first := Orders(MEMBERSHIP, *train(0, num_steps), *offers, SAVE, CTRL_C))
    assert "ending" not in str(reports(first))
    second = Orders(MEMBERSHIP, *train(num_steps, 6), *end)
    run(tmp_path, text, second, files=first.checkpoint)
    assert reports(first) + reports(second) == reports(whole)
    assert "data-warning" not in first.kinds() + second.kinds()


def test_a_stop_interrupts_drawn_batches_in_their_last_step(tmp_path):
    text = HEAD + DRAWN + ENDING
    run(tmp_path, text, first := Orders(MEMBERSHIP, *train(0, 6, 99), SAVE, CTRL_C))
    second = Orders(MEMBERSHIP, *train(6, 7, 99), STOP)
    run(tmp_path, text, second, files=first.checkpoint)
    said = [line.split()[1] for line in reports(first) + reports(second)]
    assert said == [*"012345", "ending"]


@pytest.mark.parametrize(("stop", "num_endings"), [(CTRL_C, 0), (SIGTERM, 0), (STOP, 1)])
def test_only_a_limit_lets_rollouts_reach_their_ending(tmp_path, stop, num_endings):
    block = train(0, 1)[1].model_copy(update={"strategy": "chain(Every(1), Reduce(), Outer(1.0))"})
    orders = Orders(MEMBERSHIP, offer_epoch(0), block, stop)
    run(tmp_path, HEAD + ROLLOUTS + ENDING, orders)
    assert len(reports(orders)) == num_endings


def indented(text):
    return text.replace("\n", "\n    ").rstrip() + "\n"


CATCHES = f"try:{indented(RANGE)}except KeyboardInterrupt:\n    report('caught')\n"
CLEANS_UP = f"try:{indented(RANGE)}finally:\n    report('finally')\n"
HANDLER = "flags = []\nsignal.signal(signal.SIGINT, lambda *_: flags.append(1))\n"


@pytest.mark.parametrize(
    ("text", "stop", "expected"),
    [
        (CATCHES, CTRL_C, ["0", "caught", "ending"]),
        (CATCHES, SIGTERM, ["0"]),
        (CATCHES + "    sys.exit(3)\n", CTRL_C, ["0", "caught"]),
        (CATCHES + RANGE, CTRL_C, ["0", "caught"]),
        (CLEANS_UP, CTRL_C, ["0", "finally"]),
        (RANGE + "if not me.should_stop: ", CTRL_C, ["0"]),
        (RANGE + "    if me.should_stop: break\n", CTRL_C, ["0", "1", "ending"]),
        (RANGE + "    if me.should_stop: break\n", SIGTERM, ["0", "1", "ending"]),
        ("me.should_stop" + RANGE, CTRL_C, ["0", "1"]),
        (HANDLER + RANGE + "    if flags: break\n", CTRL_C, ["0", "1", "ending"]),
        (HANDLER + RANGE, CTRL_C, ["0", "1"]),
        (HANDLER + RANGE, SIGTERM, ["0"]),
        (EPOCHS, STOP, ["0", "1", "ending"]),
    ],
)
def test_the_script_decides_what_follows_a_stop(tmp_path, text, stop, expected):
    assert words(tmp_path, text + ENDING, stop) == expected


@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_limit_ends_a_script_that_calls_next(tmp_path, follows_advice):
    loop = "batches = iter(loader)\nfor step in range(2):\n    train(next(batches))\n"
    loop += "    if me.should_stop: break\n" * follows_advice
    orders = Orders(MEMBERSHIP, *train(0, 1), STOP)
    assert run(tmp_path, HEAD + PREPARE + loop + ENDING, orders) == "the script ended"
    assert len(reports(orders)) == follows_advice
    assert ("this script ends here" in str(orders.sent)) != follows_advice


def test_epochs_after_a_limit_print_nothing(tmp_path):
    orders = Orders(MEMBERSHIP, *train(0, 1), STOP)
    run(tmp_path, HEAD + PREPARE + RANGE + ENDING, orders)
    bias = reports(orders)[0].split()[2]
    assert reports(orders) == [f"report 0 {bias}", f"report ending {bias}"]
    assert "data-warning" not in orders.kinds()
