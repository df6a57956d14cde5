import json
import re
import shutil

from coterie.serving.loading.source import Source
from tests.support.deployments import RUN, generate


def copies(out):
    lines = re.findall(
        r"^COPY \S+ \S+ (.*)", (out / "image/Containerfile").read_text(), re.MULTILINE
    )
    return {target: sources for *sources, target in map(json.loads, lines)}


def test_no_key_gets_into_an_image_of_the_code(tmp_path):
    for name in ("train.py", ".env", "join.key", "data/rows.csv", "ops/notes"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    for out in (tmp_path / "ops/first", tmp_path / "ops/second"):
        generate(out, tmp_path / "train.py", "--code image")
        assert copies(out) == {
            "/app/": ["train.py"],
            "/app/data/": ["data"],
            "/app/ops/": ["ops/notes"],
        }


def test_an_image_gets_of_a_run_only_what_serving_needs(tmp_path):
    generate(tmp_path, RUN, "--step latest")
    for target, sources in copies(tmp_path).items():
        (folder := tmp_path / target[1:]).mkdir(parents=True, exist_ok=True)
        for source in sources:
            shutil.copy(RUN / source, folder)
    assert len(list(tmp_path.rglob("*.safetensors"))) == 1
    copied = Source.find(tmp_path / "models/digits")
    assert copied.weights("latest").version == Source.find(RUN).weights("latest").version
