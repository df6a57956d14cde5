"""Options and stored runs decide a script's mode where they need one."""

from pathlib import Path

import pytest

from coterie.errors import JobError
from coterie.launch.start.choose_trainer import script_job
from coterie.launch.start.script_mode import pin_script_mode
from tests.support.refusals import refusal

SHARED = {"job": {"ranks": 3}}
REAL = {**SHARED, "has_real_ranks": True}
LOCAL = {**REAL, "job": {"ranks": 3, "strategy": "diloco(8)"}}


def pin(meta, **keys):
    return pin_script_mode(script_job(Path(__file__), [], {"agents": 2, **keys}), meta)


@pytest.mark.parametrize(
    ("meta", "keys", "mode", "ranks"),
    [
        ({}, {"strategy": "all-reduce"}, "auto", 2),
        ({}, {"strategy": "diloco(8)"}, "auto", 2),
        ({}, {"strategy": "dylu(8)"}, "shared-batches", 2),
        (LOCAL, {"strategy": "diloco(4)"}, "real-ranks", 3),
        ({}, {"script_mode": "real-ranks", "ranks": 7}, "real-ranks", 7),
        (SHARED, {}, "shared-batches", 3),
        (REAL, {}, "real-ranks", 3),
    ],
)
def test_the_mode_and_the_world_size_are_pinned(meta, keys, mode, ranks):
    job = pin(meta, **keys)
    assert (job.script_mode, job.ranks, job.has_real_ranks) == (mode, ranks, mode == "real-ranks")


@pytest.mark.parametrize(
    ("meta", "keys", "words"),
    [
        (SHARED, {"script_mode": "real-ranks"}, "another mode"),
        (REAL, {"ranks": 2}, "state of 3 ranks"),
        (REAL, {"script_mode": "shared-batches"}, refusal("script/torchrun")),
        (LOCAL, {}, "optimizer states differ"),
        ({}, {"script_mode": "real-ranks", "strategy": "krum(8)"}, "needs at least"),
        *(
            (REAL, {"strategy": each}, refusal("real-ranks/strategy"))
            for each in ("dylu(8)", "parameter-server", "gossip(4)", "streaming-diloco(8)")
        ),
    ],
)
def test_a_contradiction_is_refused(meta, keys, words):
    with pytest.raises(JobError, match=words):
        pin(meta, **keys)
