"""Real containers: `nox -s containers` builds the image, and names it here."""

import os

import pytest

from tests.containers.cluster import Cluster

collect_ignore_glob = [] if os.environ.get("COTERIE_IMAGE") else ["test_*.py"]


@pytest.fixture
def cluster(tmp_path):
    made = Cluster(tmp_path)
    yield made
    made.close()
