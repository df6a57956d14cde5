"""Scripts are tested on the same simulated group as agents."""

from tests.agents.conftest import env as env
