import random

import pytest


@pytest.fixture
def seeded(monkeypatch):
    monkeypatch.setattr("coterie.sync.privacy.mechanism.urandom", random.Random(0).randbytes)
