"""`predict` and `evaluate` read and decode files in workers, which never change a result."""

import sys
import threading
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from PIL import Image

import coterie
from coterie.errors import JobError
from coterie.machine.limits.input_workers import WORKERS_VARIABLE
from coterie.serving.batch import chunk_reader, job, predictor
from coterie.serving.inputs import preprocessing, read_ahead
from coterie.serving.inputs.read_ahead import ReadAhead
from tests.support.patience import IDLE_S

NUM_PHOTOS, CHUNK_ROWS = 24, 4
MODULE = """
import threading, torch

threads, seen = set(), []
on_photo = bool

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1, bias=False)

def level(image):
    threads.add(threading.current_thread())
    if image.size == (5, 3):  # The images with which a model is probed are larger.
        seen.append(image.getpixel((0, 0)))
        on_photo(seen[-1])
    return torch.tensor([float(image.getpixel((0, 0)))])
"""
USE = {"transform": "photo_net:level", "content": "image", "shape": [1], "image_mode": "L"}


@pytest.fixture
def net(tmp_path, monkeypatch):
    """The module of a model whose prediction for each photo is the number in its name."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv(WORKERS_VARIABLE, "3")
    monkeypatch.setattr(predictor, "IMAGE_ROWS", CHUNK_ROWS)
    Path("photo_net.py").write_text(MODULE)
    safetensors.torch.save_file({"weight": torch.ones(1, 1)}, "net.safetensors")
    Path("photos").mkdir()
    for number in range(NUM_PHOTOS):
        Image.new("L", (5, 3), number).save(f"photos/{number:02}.png")
    yield __import__("photo_net")
    sys.modules.pop("photo_net", None)
    assert not [each for each in threading.enumerate() if each.name.startswith("input_")]


@pytest.fixture
def decodings(monkeypatch):
    """The number of each photo that is decoded, with the thread that does it."""
    found, decode = [], preprocessing.decode_image

    def watched(raw):
        if (image := decode(raw)).size == (5, 3):
            found.append((image.getpixel((0, 0)), threading.current_thread()))
        return image

    monkeypatch.setattr(preprocessing, "decode_image", watched)
    return found


def predict(out=None, **options):
    return coterie.predict(
        "net.safetensors", "photos", out, model="photo_net:Net", use=USE, **options
    )


def levels(rows):
    return [row["output"][0] if row.get("output") else None for row in rows]


@pytest.mark.parametrize("num_workers", [3, 0, 1])
def test_workers_read_and_decode_but_do_not_transform(net, decodings, monkeypatch, num_workers):
    monkeypatch.setenv(WORKERS_VARIABLE, str(num_workers))
    readers, read = [], Path.read_bytes

    def watched(path):
        readers.extend([threading.current_thread()] * (path.suffix == ".png"))
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", watched)
    assert levels(predict()) == net.seen == [*range(NUM_PHOTOS)]
    assert net.threads == {threading.current_thread()}
    for threads in (readers, [thread for _, thread in decodings]):
        is_own = Counter(each is threading.current_thread() for each in threads)
        assert is_own == {not num_workers: NUM_PHOTOS}


def test_the_next_chunks_are_decoded_while_the_first_is_computed(net, monkeypatch):
    num_ahead, decode = CHUNK_ROWS * (1 + job.CHUNKS_AHEAD), preprocessing.decode_image
    is_decoded = [threading.Event() for _ in range(NUM_PHOTOS)]
    found = []

    def watched(raw):
        if (image := decode(raw)).size == (5, 3):
            is_decoded[image.getpixel((0, 0))].set()
        return image

    def on_photo(number):
        if number == 0:
            found.extend(each.wait(IDLE_S) for each in is_decoded[:num_ahead])
            found.extend(each.is_set() for each in is_decoded[num_ahead:])

    monkeypatch.setattr(preprocessing, "decode_image", watched)
    net.on_photo = on_photo
    predict()
    assert found == [True] * num_ahead + [False] * (NUM_PHOTOS - num_ahead)


def test_large_files_and_images_are_not_held_ahead(net, decodings, monkeypatch):
    monkeypatch.setattr(read_ahead, "MAX_HELD_BYTES", 1)
    monkeypatch.setattr(chunk_reader, "MAX_AHEAD_BYTES", 1)
    monkeypatch.setenv(WORKERS_VARIABLE, "1")
    leads = []
    net.on_photo = lambda number: leads.append(len(decodings) - number - 1)
    assert levels(predict()) == [*range(NUM_PHOTOS)]
    assert max(leads) <= 1


def test_bad_files_keep_their_place_and_their_errors(net, monkeypatch):
    for number in (2, 9, 10):
        Path(f"photos/{number:02}.png").write_bytes(b"no image")
    rows = predict(max_errors=3)
    assert levels(rows) == [None if n in (2, 9, 10) else n for n in range(NUM_PHOTOS)]
    with pytest.raises(JobError, match=r"02\.png.*cannot be decoded"):
        predict()
    monkeypatch.setenv(WORKERS_VARIABLE, "0")
    assert predict(max_errors=3) == rows


def test_a_broken_link_is_a_bad_row(net):
    Path("photos/03.png").unlink()
    Path("photos/03.png").symlink_to("missing.png")
    found = np.load(predict("out.npy", max_errors=1)).ravel()
    np.testing.assert_equal(found, [np.nan if n == 3 else n for n in range(NUM_PHOTOS)])


def test_a_file_that_disappears_ends_the_job_only_at_its_turn(net):
    net.on_photo = lambda _: Path("photos/20.png").unlink(missing_ok=True)
    with pytest.raises(JobError, match=r"Cannot read .*20\.png"):
        predict()
    assert net.seen == [*range(20)]


def test_an_interrupted_job_resumes_with_the_missing_rows(net, decodings):
    def interrupt(number):
        if number == 9:
            raise KeyboardInterrupt

    net.on_photo = interrupt
    with pytest.raises(KeyboardInterrupt):
        predict("out.npy")
    net.on_photo = bool
    decodings.clear()
    assert np.load(predict("out.npy", resume=True)).ravel().tolist() == [*range(NUM_PHOTOS)]
    assert sorted(number for number, _ in decodings) == [*range(8, NUM_PHOTOS)]


def test_a_result_is_taken_once_and_frees_its_memory():
    workers, threads = ReadAhead(2), []
    pending = workers.submit(0, lambda: threads.append(threading.current_thread()) or np.ones(8))
    assert pending.result() is not pending.result()
    workers.close()
    assert [each is threading.current_thread() for each in threads] == [False, True]
    assert workers.held_bytes == 0
