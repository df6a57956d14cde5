"""Image files that are sent as a form, as with `curl -F`."""

from __future__ import annotations

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec
from coterie.serving.http.app import ServingApp
from coterie.serving.http.uploads import MAX_FILES
from tests.support.asgi import SumModel, answer_of

PREDICT = "/v1/models/sums:predict"
FORM = b'multipart/form-data; boundary="edge"'
END = b"--edge--\r\n"


class FileModel(SumModel):
    """Keeps the files that it gets, and predicts whether they have more than three bytes."""

    logits = frozenset({"output"})

    def __init__(self):
        super().__init__(
            (TensorSpec("input", "BYTES", (-1,), "image"),), class_names=("short", "long")
        )
        self.files = []

    def predict(self, inputs):
        self.files += [*inputs["input"]]
        return {"output": np.array([[3.0, len(file)] for file in inputs["input"]], np.float32)}


def part(content, disposition='name="image"; filename="a.png"'):
    headers = f"Content-Disposition: form-data; {disposition}\r\nContent-Type: image/png"
    return b"--edge\r\n" + headers.encode() + b"\r\n\r\n" + content + b"\r\n"


def post(model, body, content_type=FORM):
    return answer_of(ServingApp(model), "POST", PREDICT, body, {b"content-type": content_type})


def test_each_file_arrives_unchanged_and_gets_its_class():
    model, contents = FileModel(), [b"\r\n\r\n--edg\r\n\0\xff--edge\n\r\n", b"\0"]
    body = part(contents[0]) + part(contents[1], 'name="b"; filename="café; 1.png"') + END
    first, second = post(model, body).json["predictions"]
    assert model.files == contents
    assert (first["file"], first["prediction"]) == ("a.png", "long")
    assert second == {
        "file": "café; 1.png",
        "prediction": "short",
        "probability": pytest.approx(1 / (1 + np.exp(-2))),
        "output": [3.0, 1.0],
    }


@pytest.mark.parametrize(
    ("body", "content_type", "status", "named"),
    [
        (part(b"a.png", 'name="image"') + END, FORM, 400, "'image' is not a file"),
        (part(b"x") + part(b"y"), FORM, 400, "does not end with its boundary"),
        (b"", FORM, 400, "does not end with its boundary"),
        (END, FORM, 400, "no files"),
        (b"--edge\r\nx\r\n" + END, FORM, 400, "The form is not valid"),
        (part(b"x") + END, b"multipart/form-data", 400, "no boundary"),
        (part(b"x") * (MAX_FILES + 1) + END, FORM, 413, "more than 1024 files"),
    ],
    ids=range(7),
)
def test_a_bad_form_is_refused_with_its_cause(body, content_type, status, named):
    response = post(FileModel(), body, content_type)
    assert response.status == status
    assert named in response.json["error"]


def test_a_model_that_reads_numbers_refuses_files():
    response = post(SumModel(), part(b"x") + END)
    assert response.status == 415
    assert "does not accept files. Send JSON" in response.json["error"]


@pytest.mark.parametrize("is_form", [False, True])
def test_a_table_is_referred_to_records_and_to_predict(is_form):
    model, table = SumModel(), b"age,job\n39,clerk"
    model.columns = "age", "job"
    response = post(model, part(table) + END) if is_form else post(model, table, b"text/csv")
    remedy = 'Send JSON such as {"instances": [{"age": ..., ...}]}, or pass the file to `coterie'
    assert remedy in response.json["error"]
    assert "image" not in response.json["error"]


def test_a_raw_image_is_referred_to_a_form():
    response = post(FileModel(), b"\x89PNG\r\n\x1a\n\0", b"image/png")
    assert response.json["error"].endswith("in a form, as with curl -F image=@photo.jpg.")
