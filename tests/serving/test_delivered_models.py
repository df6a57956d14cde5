"""The model that a user receives reproduces the score that was printed.

Each test is a row of the table, and `tests/support/delivered.py` has the columns. The rows that
need transformers are in `tests/libraries/test_delivered_models.py`, and those of policies in
`test_delivered_policies.py`. `test_delivery_check.py` tests the check with which each run ends.
"""

import json
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml

import coterie
from tests.split.threads import use_threads
from tests.support.commands import coterie as run
from tests.support.delivered import (
    CLASSES,
    Images,
    Refused,
    Rows,
    best_metrics,
    check_row,
    command,
    served,
    train,
    write_images,
    write_rows,
)

TABLE = "train rows.csv --validation held.csv --missing -999 --set optimizer.with.lr=0.02"
GRAPHS = ("torch_export", "onnx")  # They are slow, so each architecture is traced only once.
NO_SINGLE_LABEL = {"evaluate": "Choose one with --label"}
BY_FIFTY = "--use transform=zoo:by_fifty --use content=image"
CODE = """
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import nn

torch.manual_seed(1)


class Folder:
    def __init__(self, path, scale=255):
        self.files = sorted(Path(path).glob("*/*"))
        self.classes = sorted({each.parent.name for each in self.files})
        self.transform = lambda image: torch.tensor(np.array(image)).flatten() / scale

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        file = self.files[index]
        return self.transform(Image.open(file)), self.classes.index(file.parent.name)


class RandomFeatures(nn.Linear):
    def __init__(self):
        super().__init__(32, 2)
        self.register_buffer("projection", torch.randn(192, 32), persistent=False)
        self.order = np.random.permutation(32).tolist()

    def forward(self, inputs):
        return super().forward((inputs @ self.projection).sin()[:, self.order])


def by_fifty(image):
    return torch.tensor(np.array(image)).flatten() / 50


def collate(samples, factor):
    inputs, targets = torch.utils.data.default_collate(samples)
    return inputs * factor, targets


def predict(model, batch, factor):
    return model(batch[0] * factor), batch[1]


def trunk():
    return nn.Sequential(nn.Linear(192, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1))


def head():
    return nn.Linear(16, 2)


def net():
    return nn.Sequential(*trunk(), head())


class Deep(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(192, 16)
        self.blocks = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16))
        self.last = head()

    def forward(self, inputs):
        return self.last(self.blocks(self.first(inputs)))
"""


@pytest.fixture(autouse=True)
def _own_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    Path("zoo.py").write_text(CODE)
    yield
    sys.modules.pop("zoo", None)


def own_task(name, model, **options):
    """Return a task on the folders NAME and NAME-held, with classes that no other task has."""
    task = {"model": f"zoo:{model}", "metrics": {"accuracy": "coterie.tasks.tabular:accuracy"}}
    for role, path in (("train", name), ("test", f"{name}-held")):
        write_images(path, (f"big-{name}", f"small-{name}"))
        task[role] = {"call": "zoo:Folder", "with": {"path": path, **options}}
    return task


def write_own(task, **keys):
    optimizer = {"call": "torch.optim:Adam", "with": {"lr": 0.02}}
    job = {"name": "own", "task": task, "optimizer": optimizer, "batch": 8, "best": "test_loss"}
    Path("own.yaml").write_text(yaml.safe_dump({**job, "until": {"epochs": 12}, **keys}))


def train_own(task, **keys):
    write_own(task, **keys)
    return train("train own.yaml")


def two_tasks(model):
    return {name: own_task(name, model) for name in ("cats", "dogs")}


@pytest.mark.smoke
@pytest.mark.smoke
def test_table_classification():
    write_rows("age", "price", "city", "day", "answer")
    summary = train(f"{TABLE} --label answer --epochs 12")
    check_row("rows", best_metrics(summary), Rows("held.csv", "answer", CLASSES))


@pytest.mark.smoke
def test_table_regression():
    write_rows("age", "price", "amount")
    summary = train(f"{TABLE} --label amount --epochs 20")
    check_row("rows", best_metrics(summary), Rows("held.csv", "amount"))


@pytest.mark.smoke
def test_text():
    write_rows("note", "answer")
    summary = train(f"{TABLE} --label answer --epochs 12")
    check_row("rows", best_metrics(summary), Rows("held.csv", "answer", CLASSES))


@pytest.mark.smoke
def test_images():
    write_images("photos")
    write_images("held", is_rare=True)
    summary = train("train photos --validation held --epochs 12 --set best=test_loss")
    check_row("photos", best_metrics(summary), Images("held"))


@pytest.mark.slow
def test_a_recommender():
    rng = np.random.default_rng(0)
    users, items = np.divmod(rng.permutation(150 * 150)[:3000], 150)
    ratings = rng.normal(size=150)[users] + rng.normal(size=150)[items] + rng.normal(size=3000) / 3
    lines = [*map("u{},i{},{:.2f}".format, users, items, ratings)]
    Path("rows.csv").write_text("\n".join(["user,item,rating", *lines[:2900]]))
    Path("held.csv").write_text("\n".join(["user,item,rating", *lines[2900:], "u999,i1,0.5"]))
    printed = train(f"{TABLE} --label rating --epochs 3")["best"][0]["metrics"]
    assert "factors" in Path("rows.yaml").read_text()
    check_row("rows", printed, Rows("held.csv", "rating"), without=GRAPHS)


@pytest.mark.slow
def test_a_forecast():
    days = np.datetime64("2024-01-01") + np.arange(120)
    sales = 50 + 9 * (np.arange(120) % 7) + np.random.default_rng(0).normal(size=120)
    Path("rows.csv").write_text("\n".join(["day,sales", *map("{},{:.2f}".format, days, sales)]))
    summary = command("train rows.csv --label sales --forecast 7 --epochs 3")
    printed = -summary["best"][0]["metrics"]["negative_rmse"]
    assert command("evaluate rows rows.csv")["rmse"] == pytest.approx(printed, rel=1e-4)


@pytest.mark.slow
def test_a_run_that_starts_from_another():
    write_rows("age", "price", "city", "day", "answer")
    train(f"{TABLE} --label answer --epochs 1")
    summary = train("train rows.yaml --from rows --epochs 12")
    check_row("rows", best_metrics(summary), Rows("held.csv", "answer", CLASSES), without=GRAPHS)


@pytest.mark.slow
def test_a_federation():
    write_rows("age", "price", "city", "day", "answer")
    command(f"{TABLE} --label answer --dry-run")
    job = yaml.safe_load(Path("rows.yaml").read_text())
    job = {key: job[key] for key in ("name", "task", "optimizer", "batch")}
    job |= {"federation": {"guests": 2}, "until": {"rounds": 12}, "best": "test_loss"}
    Path("rows.yaml").write_text(yaml.safe_dump(job))
    summary = train("federate rows.yaml --simulate")
    check_row("rows", best_metrics(summary), Rows("held.csv", "answer", CLASSES), without=GRAPHS)


@pytest.mark.slow
def test_a_split_model(monkeypatch):
    use_threads(monkeypatch)
    summary = train_own({**own_task("cats", "Deep"), "blocks": "blocks", "stages": 2}, agents=2)
    check_row("own", best_metrics(summary), Images("cats-held"), without=GRAPHS)


SCRIPT = """
import torch, coterie, zoo

model = zoo.linear()
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
me = coterie.join()
loader = torch.utils.data.DataLoader(zoo.rows(), batch_size=8)
model, optimizer, loader = me.prepare(model, optimizer, loader)
loss = torch.nn.functional.cross_entropy
for epoch in me.epochs(4):
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss(model(inputs), targets).backward()
        optimizer.step()
    inputs, targets = zoo.rows(1).tensors
    me.score(accuracy=(model(inputs).argmax(1) == targets).double().mean().item())
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_script():
    sensors_task()
    Path("own.py").write_text(SCRIPT)
    printed = json.loads(run("run --json own.py").stdout.splitlines()[-1])["best"][0]["value"]
    found = command("evaluate own held.csv --model zoo:linear --use classes=['0','1']")
    assert found["accuracy"] == pytest.approx(printed, rel=1e-5)


@pytest.mark.slow
def test_a_resumed_run():
    write_rows("age", "price", "city", "day", "answer")
    first = train(f"{TABLE} --label answer --epochs 6")
    summary = train("train rows.yaml --resume --epochs 12")
    assert best_metrics(summary) == best_metrics(first)
    check_row("rows", best_metrics(summary), Rows("held.csv", "answer", CLASSES), without=GRAPHS)


@pytest.mark.slow
def test_the_python_result():
    import zoo

    write_images("photos")
    write_images("held")
    task = coterie.Supervised("own", zoo.net, zoo.Folder("photos"), zoo.Folder("held"))
    result = coterie.train(task, torch.optim.Adam, batch=8, until={"epochs": 30})
    held_out = Images("held")
    model = coterie.load(result.folder)
    inputs = torch.stack([image for image, _ in zoo.Folder("held")])
    best = held_out.score(model(inputs))["test_loss"]
    assert best == pytest.approx(best_metrics(result.summary)["test_loss"], rel=1e-5)
    model.load_state_dict(result.weights())
    last = held_out.score(model(inputs))["test_loss"]
    assert last == pytest.approx(result.summary["metrics"]["test_loss"], rel=1e-5)


@pytest.mark.slow
def test_random_constants_outside_the_state_dict():
    summary = train_own(own_task("cats", "RandomFeatures"), seed=7)
    del sys.modules["zoo"]  # Importing it again sets another seed.
    check_row("own", best_metrics(summary), Images("cats-held"), without=["onnx"])


@pytest.mark.slow
@pytest.mark.parametrize("factor", [255 / 50, 1])
@pytest.mark.parametrize("key", ["collate", "predict"])
def test_preprocessing_outside_the_transform(key, factor):
    function = {"call": f"zoo:{key}", "with": {"factor": factor}}
    printed = best_metrics(train_own({**own_task("cats", "net"), key: function}))
    held_out = Images("cats-held")
    if factor != 1:
        with pytest.raises(Refused, match="changes the input"):
            held_out.evaluate("own")
    found = held_out.predict("own", "" if factor == 1 else BY_FIFTY)
    assert found == pytest.approx(printed, rel=1e-5)


@pytest.mark.smoke
def test_multi_task():
    summary = train_own(
        {"trunk": "zoo:trunk", "tasks": two_tasks("head"), "balance": "uncertainty"}
    )
    for task, without in (("dogs", ()), ("cats", GRAPHS)):
        printed = best_metrics(summary, task)
        held_out = Images(f"{task}-held", output=task)
        check_row("own", printed, held_out, refused=NO_SINGLE_LABEL, without=without)
        classes = ",".join(held_out.classes)
        found = command(f"evaluate own {task}-held --label {task} --use classes=[{classes}]")
        assert found["test_loss"] == pytest.approx(printed["test_loss"], rel=1e-5)


@pytest.mark.slow
def test_multi_task_with_a_transform_for_each_task():
    tasks = {"cats": own_task("cats", "head"), "dogs": own_task("dogs", "head", scale=50)}
    summary = train_own({"trunk": "zoo:trunk", "tasks": tasks})
    held_out = Images("dogs-held", output="dogs")
    with pytest.raises(Refused, match="different transforms"):
        held_out.predict("own")
    found = held_out.predict("own", BY_FIFTY)
    assert found == pytest.approx(best_metrics(summary, "dogs"), rel=1e-5)
    command("export own --to safetensors")


@pytest.mark.smoke
def test_separate_tasks():
    summary = train_own({"kind": "separate", "tasks": two_tasks("net")}, knowledge={})
    for task, without in (("dogs", ()), ("cats", GRAPHS)):
        held_out = Images(f"{task}-held")
        check_row(f"own/{task}", best_metrics(summary, task), held_out, without=without)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("strategy", ["diloco(3)", "local-sgd(3)", "all-reduce"])
def test_two_agents_with_batch_norm(strategy):
    summary = train_own(
        own_task("cats", "net"), agents={"local": 2, "use_all": True}, strategy=strategy
    )
    assert len(summary["shares"]) == 2
    held_out = Images("cats-held")
    check_row("own", best_metrics(summary), held_out, without=GRAPHS)
    last = held_out.score(coterie.load("own", "latest")(held_out.inputs("own")))
    assert last == pytest.approx(summary["metrics"], rel=1e-4)


SENSORS = """
import torch
from torch import nn


def rows(seed=0):
    x = torch.randn(40, 4, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.TensorDataset(100 + 20 * x, (x.sum(1) > 0).long())


def prepare(x):
    return (x - 100) / 20


def collate(samples):
    x, y = torch.utils.data.default_collate(samples)
    return prepare(x), y


def predict(model, batch):
    return model(prepare(batch[0])), batch[1]


def linear():
    return nn.Linear(4, 2)


class Annealed(nn.Linear):
    def __init__(self, scale=1.0):
        super().__init__(4, 2)
        self.scale = scale

    def forward(self, x):
        self.scale = 0.01 if self.training else self.scale
        return super().forward(x * self.scale)


def restored():
    return Annealed(0.01)


class Noisy(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.noise = torch.Generator()

    def forward(self, x):
        return super().forward(x * torch.rand(4, generator=self.noise))
"""


def sensors_task(model="linear", **task):
    """Return a task on rows without a transform, and write the held-out ones into held.csv."""
    Path("zoo.py").write_text(SENSORS)
    import zoo

    lines = (",".join(map(str, [*x.tolist(), int(y)])) for x, y in zoo.rows(1))
    Path("held.csv").write_text("\n".join(["a,b,c,d,label", *lines]))
    test = {"call": "zoo:rows", "with": {"seed": 1}}
    return {"model": f"zoo:{model}", "train": "zoo:rows", "test": test, **task}


def train_on_sensors(model="linear", **task):
    return train_own(sensors_task(model, **task), until={"epochs": 2})


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("key", ["collate", "predict"])
def test_preprocessing_of_numbers_outside_the_dataset(key, is_recorded):
    printed = train_on_sensors(**{key: f"zoo:{key}"})["best"][0]["value"]
    if not is_recorded:  # as in a run of an earlier release
        log = Path("runs/own/events.jsonl")
        log.write_text(log.read_text().replace('"changed_by"', '"changed_xx"'))
    for line in ("evaluate own held.csv", "predict own held.csv"):
        with pytest.raises(
            Refused, match=f"^The `{key}` of own changes the input.*--use transform"
        ):
            command(line)
    with pytest.raises(coterie.JobError, match=key), served("own"):
        pass
    found = command("evaluate own held.csv --use transform=zoo:prepare --use content=numbers")
    assert found["test_loss"] == pytest.approx(printed, rel=1e-5)
    command("evaluate own held.csv --use raw=true")
    command("export own --to safetensors")


@pytest.mark.parametrize(
    "agents", [1, pytest.param(2, marks=[pytest.mark.slow, pytest.mark.processes])]
)
def test_state_that_no_checkpoint_holds(agents):
    write_own(sensors_task("Annealed"), until={"epochs": 2}, agents=agents)
    summary = json.loads(run("train own.yaml --json", 1).stdout.splitlines()[-1])
    assert "gives other outputs" in summary["error"]
    run("train own.yaml --resume", 1)  # It takes no step, and so has nothing to compare.
    with pytest.raises(Refused, match="Register that state as a buffer"):
        command("evaluate own held.csv")
    found = command("evaluate own held.csv --model zoo:restored")
    assert found["test_loss"] == pytest.approx(summary["best"][0]["value"], rel=1e-5)


@pytest.mark.slow
@pytest.mark.processes
def test_such_state_in_one_of_two_separate_agents():
    tasks = {"bad": sensors_task("Annealed"), "good": sensors_task()}
    write_own({"kind": "separate", "tasks": tasks}, until={"epochs": 2}, agents=2)
    assert "gives other outputs" in run("train own.yaml --json", 1).stdout
    command("evaluate own/good held.csv")
    with pytest.raises(Refused, match="Register that state as a buffer"):
        command("evaluate own/bad held.csv")


def test_a_random_model_is_delivered():
    train_on_sensors("Noisy")
    command("evaluate own held.csv")
