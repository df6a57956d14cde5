import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.guest_data import GuestDataFile
from coterie.config.privacy import Privacy
from coterie.errors import JobError
from coterie.federation.own_data import OwnData
from coterie.federation.owner import OwnerAgent
from coterie.tasks.supervised import Supervised
from coterie.tasks.unsupervised.autoencoder import Autoencoder
from tests.support.federations import small_job

CLASSES = torch.tensor([0, 1])


def pictures(targets=CLASSES, **names):
    data = TensorDataset(torch.zeros(2, 1, 1, 2), targets)
    vars(data).update(names)
    return data


def load(owners, path, task=None, loss=nn.functional.cross_entropy, **file):
    task = task or Supervised(
        "t", nn.Sequential(nn.Flatten(), nn.Linear(2, 2)), owners, owners, loss
    )
    owner = OwnerAgent(small_job({"guests": 1}), task)
    own = OwnData(GuestDataFile(train=str(path), **file), owner.terms(), owner.job)
    own.check(task, owner.trainer.model, data := own.load())
    return [[part.tolist() for part in data[0][n]] for n in range(len(data[0]))]


@pytest.fixture
def table(tmp_path):
    (tmp_path / "t.csv").write_text("b,mine,label,high,real\n2,1,1,7,0.5\n")
    return tmp_path / "t.csv"


def test_rows_get_the_shape_and_the_types_of_the_owners_samples(table):
    assert load(pictures(columns=["a", "b"]), table, columns={"a": "mine"}) == [[[[[1, 2]]], 1]]
    owners = pictures(torch.zeros(2, 1), columns=["mine", "b"])
    file = {"columns": {"label": "real"}, "transform": "torch:neg"}
    assert load(owners, table, loss=torch.dist, **file) == [[[[[-1, -2]]], [0.5]]]


def test_an_autoencoder_needs_no_label(table):
    owners = pictures(columns=["high", "b"])
    assert load(owners, table, Autoencoder("t", nn.Linear(2, 2), owners, owners)) == [[[[[7, 2]]]]]


@pytest.mark.parametrize(
    ("columns", "error"),
    [
        ({"label": "high"}, "7 is out of bounds"),
        ({"label": "real"}, "whole"),
        ({"x": "b"}, "THEIR"),
    ],
)
def test_wrong_labels_are_found_before_anything_is_learned(table, columns, error):
    with pytest.raises(JobError, match=error):
        load(pictures(columns=["mine", "b"]), table, columns=columns)


def test_folders_of_images_get_the_federations_class_numbers(tmp_path):
    from PIL import Image

    (tmp_path / "Dog").mkdir()
    Image.new("RGBA", (9, 9), "white").save(tmp_path / "Dog" / "a.PNG")
    (tmp_path / "Dog" / "._a.png").write_text("of macOS")
    owners = pictures(classes=["cat", "dog"])
    assert load(owners, tmp_path) == [[[[[1, 1]]], 1]]
    (tmp_path / "Dog" / "b.png").write_text("cut short")
    with pytest.raises(JobError, match=r"b\.png"):
        load(owners, tmp_path)


def test_a_guest_keeps_the_frames_of_a_video_on_one_side(tmp_path):
    from PIL import Image

    for number in range(40):
        (folder := tmp_path / "cat" / f"video_{number // 4}").mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 1), number).save(folder / f"{number}.png")
    owners = pictures(classes=["cat", "dog"])
    task = Supervised("t", nn.Sequential(nn.Flatten(), nn.Linear(2, 2)), owners, owners)
    owner = OwnerAgent(small_job({"guests": 1, "split": "content"}), task)
    sides = OwnData(
        GuestDataFile(train=str(tmp_path), holdout=0.2), owner.terms(), owner.job
    ).load()
    train, test = ({number // 4 for number in side.indices} for side in sides)
    assert (len(train), len(test), train & test) == (8, 2, set())


def test_a_guest_whose_images_would_lose_their_contrast_stops(tmp_path):
    from PIL import Image

    (tmp_path / "cat").mkdir()
    Image.fromarray(torch.arange(64).view(8, 8).numpy().astype("u2")).save(tmp_path / "cat/a.png")
    with pytest.raises(JobError, match="small range of their 16 bits"):
        load(pictures(classes=["cat", "dog"]), tmp_path)


def swapped():
    return pictures(classes=["dog", "cat"])


def test_a_data_set_with_classes_in_another_order_is_refused():
    with pytest.raises(JobError, match="classes dog, cat, but the federation has cat, dog"):
        load(pictures(classes=["cat", "dog"]), f"{__name__}:swapped")


def test_a_guest_maps_its_labels_to_the_classes(table):
    owners = pictures(columns=["mine", "b"], classes=["cat", "dog"])
    assert load(owners, table, values={"label": {"1": "cat"}}) == [[[[[1, 2]]], 0]]
    with pytest.raises(JobError, match="can be mapped for label"):
        load(owners, table, values={"b": {"2": "3"}})


def test_with_record_privacy_no_row_decides_how_another_is_read(tmp_path):
    (path := tmp_path / "t.csv").write_text('a,b,label\n1.250,1,0\n"2,5",1,1\n')
    owners = pictures(columns=["a", "b"])
    assert load(owners, path)[0] == [[[[1250, 1]]], 0]
    task = Supervised("t", nn.Sequential(nn.Flatten(), nn.Linear(2, 2)), owners, owners)
    owner = OwnerAgent(small_job({"guests": 1}), task)
    private = owner.job.model_copy(update={"privacy": Privacy(epsilon=8, unit="record")})
    with pytest.raises(JobError, match=r"1\.250 in line 2, column a is ambiguous"):
        OwnData(GuestDataFile(train=str(path)), owner.terms(), private).load()
