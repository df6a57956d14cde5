"""A followed script gives the results of a plain run bit for bit, also after a restart."""

import pytest
import torch
from safetensors.torch import load_file

from tests.support.followed_ranks import Attempt, assert_same_files, write_script

pytestmark = pytest.mark.processes

LOOPS = {
    "while": """
epoch = step = 0
while step < 22:
    loader.sampler.set_epoch(epoch := epoch + 1)
    for batch in loader:
        train(batch, step := step + 1)
""",
    "endless-generator": """
def endless():
    for epoch in itertools.count():
        loader.sampler.set_epoch(epoch)
        yield from loader
for step, batch in zip(range(22), endless()):
    train(batch, step)
""",
    "next": """
for step in range(22):
    batches = batches if step % 6 else iter(loader)
    train(next(batches), step)
""",
    "cycle": """
for step, batch in zip(range(22), itertools.cycle(loader)):
    train(batch, step)
""",
    "two-loaders": """
for epoch in range(4):
    for one, other in zip(loader, DataLoader(data, 4, shuffle=True)):
        train(one + other)
""",
    "break-and-peek": """
if rank == 0:
    next(iter(loader))
for epoch in range(4):
    for index, batch in enumerate(DataLoader(data + rank, 4, shuffle=True), 1):
        train(batch, index)
        if index == 6:
            break
""",
    "probe-on-rank-0": """
probe = torch.nn.Linear(3, 1)
probe_optimizer = torch.optim.SGD(probe.parameters(), lr=0.1)
for epoch in range(4):
    for batch in loader:
        train(batch)
    for batch in loader if rank == 0 else ():
        probe(batch).sum().backward()
        probe_optimizer.step()
    dist.barrier()
torch.save(probe.state_dict(), f"probe-{rank}.pt")
""",
    "compiled": """
model = torch.compile(model, backend="aot_eager")
train = torch.compile(train, backend="aot_eager")
for epoch in range(4):
    for batch in loader:
        train(batch)
""",
}


def printed(*attempts):
    return [line for each in attempts for line in each.output.splitlines() if line[:5] == "epoch"]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return Attempt(tmp_path_factory.mktemp("plain") / "cwd", is_followed=False).succeed()


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    return Attempt(tmp_path_factory.mktemp("stopped") / "cwd", until={"steps": 17}).succeed()


@pytest.mark.slow
def test_saving_in_every_step_changes_nothing(tmp_path, plain):
    run = Attempt(tmp_path / "run", every_s=0).succeed()
    assert_same_files(run.cwd, plain.cwd)
    last = run.reports("progress")[-1]
    assert (last["num_steps"], last["num_epochs"], last["global_batch_size"]) == (22, 5, 16)
    assert not last["why_not_restorable"]
    assert not run.reports("warning")
    weights = torch.load(plain.cwd / "result-0.pt")[0]
    torch.testing.assert_close(load_file(run.newest / "model.safetensors"), dict(weights))


@pytest.mark.slow
@pytest.mark.parametrize("skips", [False, True], ids=["repeated", "skipped"])
def test_a_stopped_run_continues_within_an_epoch(tmp_path, plain, stopped, skips):
    assert stopped.reports("stop") == ["steps 17 reached 17"]
    run = stopped.resumed(tmp_path / "run", skips=skips).succeed()
    assert not run.reports("warning")
    assert bool(run.reports("skipping")) == run.skips
    assert_same_files(run.cwd, plain.cwd)
    assert printed(stopped, run) == printed(plain)
    assert run.reports("progress")[-1]["num_steps"] == 22


@pytest.mark.slow
def test_a_run_is_restored_several_times(tmp_path, plain):
    first = Attempt(tmp_path / "first", stops=True).succeed()
    assert first.reports("stop") == ["interrupted"]
    second = first.resumed(tmp_path / "second", until={"epochs": 3}).succeed()
    assert len(printed(second)) == 3
    third = second.resumed(tmp_path / "third", skips=True, every_s=0).run(kills=["1:4.6"])
    assert_same_files(third.resumed(tmp_path / "last", skips=True).succeed().cwd, plain.cwd)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"sgd_from": 2},
        {"epochs": 30},
        {"by_hand": True},
        {"loader": {"num_workers": 2}},
        {"loader": {"num_workers": 2, "persistent_workers": True}},
    ],
    ids=["new-optimizer", "early-stopping", "by-hand", "workers", "persistent-workers"],
)
def test_variants_survive_a_kill(tmp_path, options):
    plain = Attempt(tmp_path / "plain", is_followed=False).succeed(**options)
    killed = Attempt(tmp_path / "killed", every_s=0).run(kills=["0:3.7"], **options)
    run = killed.resumed(tmp_path / "run", skips=True).succeed(**options)
    assert_same_files(run.cwd, plain.cwd)
    assert bool(run.reports("warning")) == ("by_hand" in options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    LOOPS,
)
def test_other_loops_are_restored(tmp_path, name):
    script = write_script(tmp_path, LOOPS[name])
    plain = Attempt(tmp_path / "plain", script, is_followed=False).succeed()
    first = Attempt(tmp_path / "first", script, until={"steps": 16}, every_s=0, patience_s=2).run()
    assert first.reports("stop") == ["steps 16 reached 16"], first.output[-1500:]
    run = first.resumed(tmp_path / "run", skips=True, patience_s=2).succeed()
    assert_same_files(run.cwd, plain.cwd)
    assert all("repeats 16 steps" in text for text in run.reports("warning"))


@pytest.mark.slow
def test_a_finished_run_continues_with_more_epochs(tmp_path, plain):
    first = Attempt(tmp_path / "first").succeed(epochs=3)
    run = first.resumed(tmp_path / "run").succeed()
    assert not run.reports("warning")
    assert_same_files(run.cwd, plain.cwd)
    again = run.resumed(tmp_path / "again", skips=True).succeed()
    assert "already finished" in again.reports("warning")[0]
    assert_same_files(again.cwd, plain.cwd)


@pytest.mark.slow
def test_a_finished_run_continues_from_its_weights_if_a_setting_has_changed(tmp_path):
    script = write_script(tmp_path, "for batch in loader: train(batch)")
    first = Attempt(tmp_path / "first", script).succeed()
    write_script(tmp_path, "for weight in '1', '9':\n for b in loader: train(b, int(weight))")
    plain = Attempt(tmp_path / "plain", script, is_followed=False).succeed()
    script.write_text(script.read_text().replace("'1'", "'9'"))
    run = first.resumed(tmp_path / "run").succeed()
    assert not run.reports("warning")
    assert_same_files(run.cwd, plain.cwd)


def test_a_finished_run_stops_if_a_changed_setting_has_given_it_another_average(tmp_path):
    loop = """
average = torch.zeros(1, 3)
for epoch in range({}):
    for batch in loader:
        train(batch, {})
        average.lerp_(net.weight.detach(), 0.1)
"""
    first = Attempt(tmp_path / "first", write_script(tmp_path, loop.format(1, 1))).succeed()
    write_script(tmp_path, loop.format(2, 99))
    run = first.resumed(tmp_path / "run").run()
    assert "so `average` cannot be restored" in run.reports("error")[0]
    assert_same_files(run.cwd, first.cwd)


def test_a_script_that_loads_its_own_checkpoint_is_not_advanced_twice(tmp_path, stopped):
    run = stopped.resumed(tmp_path / "run", restore_from="script").succeed(own_checkpoint=True)
    assert [line[:7] for line in printed(run)] == ["epoch 3", "epoch 4"]
    assert "its own checkpoint" in run.reports("warning")[0]
    assert not run.reports("snapshot")[-1]["is_restorable"]


def test_a_script_whose_own_checkpoint_lacks_most_state_gets_the_rest(tmp_path, plain, stopped):
    run = stopped.resumed(tmp_path / "run").succeed(own_checkpoint=True)
    assert printed(stopped, run) == printed(plain)
    assert_same_files(run.cwd, plain.cwd)


@pytest.mark.slow
@pytest.mark.parametrize("first_epoch", [2, 4])
def test_a_script_s_own_checkpoint_decides_its_batches_and_final_weights(tmp_path, first_epoch):
    loop = f"""
if is_again := os.path.exists("../own.pt"):
    net.load_state_dict(torch.load("../own.pt"))
for epoch in range({first_epoch} * is_again, 4):
    loader.sampler.set_epoch(epoch)
    for batch in loader:
        train(batch)
"""
    script = write_script(tmp_path, loop)
    first = Attempt(tmp_path / "first", script, until={"steps": 2}).succeed()
    torch.save(torch.nn.Linear(3, 1).state_dict(), tmp_path / "own.pt")
    run = first.resumed(tmp_path / "run").succeed()
    plain = Attempt(tmp_path / "plain", script, is_followed=False).succeed()
    assert_same_files(run.cwd, plain.cwd)
    stored = load_file(run.newest / "model.safetensors")
    torch.testing.assert_close(stored, dict(torch.load(plain.cwd / "result-0.pt")))


def test_a_value_in_an_unfinished_expression_prevents_skipping(tmp_path):
    loop = "def epoch():\n n = 0\n for b in loader: train(b, n := n + 1)\n return n\n"
    script = write_script(tmp_path, f"{loop}total = 0\nfor _ in range(3): total += epoch()")
    first = Attempt(tmp_path / "first", script, until={"steps": 14}).succeed()
    run = first.resumed(tmp_path / "run", skips=True).run()
    assert "within an expression" in run.reports("error")[0]


EPOCHS = """
for epoch in range(4):
    for batch in {batches}:
        train(batch)
        {line}
"""
AUGMENTED = """
import numpy as np, random
random.seed(0)
def collate(rows, own=[np.random.default_rng({seed})]): return torch.stack(rows) + {noise}
loader = DataLoader(data[:24], 4, True, collate_fn=collate, {options})
"""
AHEAD = "def ahead():\n yield from (b for b, _ in itertools.pairwise(b + {} for b in loader))\n"
TRACKER = """
import mlflow
run = mlflow.Run()
"""
MLFLOW = """
import os
class Run: step = 0
Run.__module__ = "mlflow.entities"
def log_metric(run):
    run.step += 1
    os.write(os.open("../logged", os.O_CREAT | os.O_APPEND | os.O_WRONLY), b"x")
"""
LARGE = """
from coterie.scripts.ranks.restore.capture import SizeLimits
SizeLimits.tensor_bytes = 100
"""
POSTS = """
import http.client, unittest.mock
(link := http.client.HTTPConnection("")).sock = unittest.mock.Mock()
"""


def augmented(noise, seed=0, options=""):
    return AUGMENTED.format(noise=noise, seed=seed, options=options)


def epochs(line="pass", batches="loader"):
    return EPOCHS.format(line=line, batches=batches)


SKIPPED = {
    "persistent-workers": (
        augmented("random.random()", options="num_workers=1, persistent_workers=True") + epochs(),
        "",
    ),
    "hidden-generator": (augmented("own[0].random()") + epochs(), "other batches than before"),
    "prefetcher": (AHEAD.format(0) + epochs(batches="ahead()"), ""),
    "random-prefetcher": (AHEAD.format("torch.rand(1)") + epochs(batches="ahead()"), "ahead"),
    "iterator": ("n = itertools.count()" + epochs("train(batch, next(n))"), "cannot restore `n`"),
    "large-temporary": (LARGE + epochs("large = net.weight.detach().repeat(99, 1)"), ""),
    "large-state": (
        LARGE + epochs("large = batch.repeat(9, 1) + (large if 'large' in globals() else 0)"),
        "it uses",
    ),
    "program": (epochs("os.system('exit')"), "to another program"),
    "server": (POSTS + epochs("link.send(b'POST / HTTP/1.1')"), "to a server"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SKIPPED)
def test_steps_are_skipped_only_if_that_gives_the_saved_state(tmp_path, name):
    loop, obstacle = SKIPPED[name]
    script = write_script(tmp_path, loop)
    plain = Attempt(tmp_path / "plain", script, is_followed=False).succeed()
    first = Attempt(tmp_path / "first", script, until={"steps": 14}).succeed()
    run = first.resumed(tmp_path / "run", skips=True).run()
    if obstacle:
        assert "SkippingFailed" in run.reports("error")[0]
        assert obstacle in run.reports("error")[0]
        run = first.resumed(tmp_path / "repeated").run()
    assert run.codes == [0, 0], run.output[-1500:]
    assert not run.reports("warning")
    assert_same_files(run.cwd, plain.cwd)


def test_a_tracker_gets_no_metrics_of_skipped_steps(tmp_path):
    (tmp_path / "mlflow.py").write_text(MLFLOW)
    loop = (
        "import sys\nsys.path.insert(0, '..')" + TRACKER + epochs("rank or mlflow.log_metric(run)")
    )
    first = Attempt(tmp_path / "first", write_script(tmp_path, loop), until={"steps": 14}).succeed()
    run = first.resumed(tmp_path / "run", skips=True).succeed()
    assert not run.reports("warning")
    assert len((tmp_path / "logged").read_text()) == 24


@pytest.mark.slow
@pytest.mark.parametrize("skips", [False, True])
def test_unseeded_augmentation_continues_but_an_unseeded_order_stops(tmp_path, skips):
    order = """
class Order(torch.utils.data.Sampler):
    def __iter__(self): return iter(np.random.default_rng().permutation(48)[:24].tolist())
    def __len__(self): return 24
loader = DataLoader(data, 4, sampler=Order())
"""
    for name, set_up in {"augmentation": "", "order": order}.items():
        script = write_script(tmp_path, augmented("own[0].random()", None) + set_up + epochs())
        first = Attempt(tmp_path / name, script, until={"steps": 14}).succeed()
        run = first.resumed(tmp_path / f"{name}-again", skips=skips).run()
        assert not run.reports("warning")
        assert all(run.codes) == bool(set_up)
        assert all("draws other samples" in each for each in run.reports("error"))


@pytest.mark.slow
def test_a_repeated_call_of_a_program_replaces_no_result(tmp_path):
    loop = """
for epoch in range(4):
    for batch in loader:
        train(batch)
    if rank == 0:
        torch.save(net.state_dict(), "last.pt")
        os.system(f"cp last.pt epoch-{epoch}.pt")
"""
    script = write_script(tmp_path, "rank or torch.save(0, 'first.pt')" + loop)
    plain = Attempt(tmp_path / "plain", script, is_followed=False).succeed()
    first = Attempt(tmp_path / "first", script, until={"steps": 14}).succeed()
    run = first.resumed(tmp_path / "run").run()
    assert not run.reports("error")
    assert_same_files(run.cwd, plain.cwd)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "skips", "text"),
    [
        ({"epochs": 2}, False, "it ended earlier"),
        ({"loader": {"batch_size": 6}}, False, "other batches"),
        ({"checks_count": True}, True, "SkippingFailed"),
    ],
)
def test_a_script_that_misses_the_saved_position_fails(tmp_path, stopped, options, skips, text):
    run = stopped.resumed(tmp_path / "run", skips=skips).run(**options)
    assert all(run.codes)
    assert text in run.reports("error")[0]
    for name in ("last.pt", "log.txt", "table-0.txt"):
        assert (run.cwd / name).read_bytes() == (stopped.cwd / name).read_bytes()


@pytest.mark.parametrize(
    "loop",
    [
        "for batch in data: train(batch)",
        "with model.join():\n for batch in DataLoader(data[: 9 - 7 * rank]): train(batch)",
    ],
    ids=["no-loader", "uneven"],
)
def test_other_scripts_are_reported_and_stopped(tmp_path, loop):
    run = Attempt(tmp_path / "run", write_script(tmp_path, loop), until={"steps": 5}).run()
    assert (run.codes[0], run.reports("stop")) == (0, ["steps 5 reached 5"])
    assert all(each["why_not_restorable"] for each in run.reports("progress"))
    assert [(e["step"], e["is_restorable"]) for e in run.reports("snapshot")] == [(5, False)]
