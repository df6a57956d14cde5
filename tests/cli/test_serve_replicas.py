"""What machines that join could not follow is refused."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from coterie.cli.models.serve import serve_with_replicas
from coterie.cli.models.serve_options import ServeOptions
from coterie.errors import JobError
from tests.support.refusals import refusal


@pytest.mark.parametrize(("name", "value"), [("model", "nets:other"), ("use", ["classes=[a,b]"])])
def test_options_that_would_reach_this_machine_only(name, value):
    options = ServeOptions(listen="127.0.0.1:0", **{name: value})
    with pytest.raises(JobError, match=refusal("serve/joining") + f".*--{name} "):
        serve_with_replicas(SimpleNamespace(options=options, sources=["digits"], runs="runs"), None)
