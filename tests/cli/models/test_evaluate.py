"""`coterie evaluate` on a run that has learned."""

from __future__ import annotations

import json

from PIL import Image
from typer.testing import CliRunner

import coterie
from coterie.cli import app


def test_it_prints_the_scores_and_draws_an_episode(tmp_path):
    task, path = coterie.QLearning("CliffWalking-v1", rate=1.0), tmp_path / "walk.gif"
    run = coterie.train(task, until={"steps": 20}, runs=tmp_path, show=lambda _: None)
    words = ["evaluate", str(run.folder), "--episodes", "3", "--json", "--render", str(path)]
    scores = json.loads(CliRunner().invoke(app, words).stdout)
    assert [scores[key] for key in ("return", "spread", "success", "length")] == [-13, 0, None, 13]
    with Image.open(path) as image:
        assert image.n_frames == 14
