"""Options of serve that do not go together are refused before anything starts."""

from __future__ import annotations

import pytest

from coterie.cli.models.serve_options import ServeOptions
from coterie.errors import JobError


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"stages": "two"}, "auto or a number from 1 to 10"),
        ({"stages": "0"}, "auto or a number from 1 to 10"),
        ({"engine": "rai"}, "--engine must be local or ray"),
        ({"engine": "ray", "stages": "auto"}, "does not support --stages or --listen"),
        ({"engine": "ray", "memory": "2GB"}, "does not support --agents"),
        ({"agents": 2, "stages": "3"}, "Set it to 3 or more"),
        ({"agents": 2, "replicas": 2}, "Remove --replicas"),
        ({"bits": 5}, "--bits must be"),
        ({"engine": "ray", "listen": "127.0.0.1:0"}, "does not support --stages or --listen"),
        ({"ray_address": "local"}, "--ray-address needs --engine ray"),
    ],
)
def test_refusals(options, message):
    with pytest.raises(JobError, match=message):
        ServeOptions(**options).check()
