"""What machines that join could not follow is refused."""

from __future__ import annotations

import pytest

from coterie.cli.models.serve import check_route
from coterie.cli.models.serve_options import ServeOptions
from coterie.errors import JobError
from coterie.launch.inference.placement import Placement
from tests.support.refusals import refusal


@pytest.mark.parametrize(("name", "value"), [("model", "nets:other"), ("use", ["classes=[a,b]"])])
def test_options_that_would_reach_this_machine_only(name, value):
    options = ServeOptions(listen="127.0.0.1:0", **{name: value})
    with pytest.raises(JobError, match=refusal("serve/joining") + f".*--{name} "):
        check_route(options, Placement("whole", 1), "digits")
