"""What machines that join could not follow is refused."""

from __future__ import annotations

import pytest

from coterie.errors import JobError
from coterie.launch.inference.placement import Placement
from coterie.launch.inference.serve_settings import ServeSettings
from tests.support.refusals import refusal


@pytest.mark.parametrize(("name", "value"), [("model", "nets:other"), ("use", ["classes=[a,b]"])])
def test_options_that_would_reach_this_machine_only(name, value):
    options = ServeSettings(listen="127.0.0.1:0", **{name: value})
    with pytest.raises(JobError, match=refusal("serve/joining") + f".*--{name} "):
        options.check_route(Placement("whole", 1), "digits")
