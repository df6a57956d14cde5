"""Scripts are tested on the same simulated group as agents."""

from tests.rounds.agents.conftest import env as env
