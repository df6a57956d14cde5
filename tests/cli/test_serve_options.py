"""Options of serve that do not go together are refused before anything starts."""

from __future__ import annotations

import pytest

from coterie.cli.serve_options import ServeOptions
from coterie.errors import JobError


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"stages": "two"}, "auto or a number from 1 to 10"),
        ({"stages": "0"}, "auto or a number from 1 to 10"),
        ({"engine": "rai"}, "local or ray for --engine"),
        ({"engine": "ray", "stages": "auto"}, "neither --stages nor --listen"),
        ({"engine": "ray", "listen": "127.0.0.1:0"}, "neither --stages nor --listen"),
        ({"ray_address": "local"}, "--engine ray beside --ray-address"),
    ],
)
def test_refusals(options, message):
    with pytest.raises(JobError, match=message):
        ServeOptions(**options).check()
