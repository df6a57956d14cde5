"""A rank with another minor version of a model's library takes no step."""

import pytest

from tests.support.followed_ranks import Attempt, write_script

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOOP = """
from coterie.scripts.ranks import same_libraries

def refuse(reason):
    open(f"refused-{rank}.txt", "w").write(reason)

same_libraries.loaded_libraries = lambda: dict(peft=f"0.{18 + rank}.0", trl=f"1.0.{rank}")
same_libraries.compare_libraries(refuse)
for batch in loader:
    train(batch)
"""


def test_the_rank_that_differs_from_rank_0_is_refused(tmp_path):
    attempt = Attempt(tmp_path / "run", write_script(tmp_path, LOOP)).succeed()
    (path,) = attempt.cwd.glob("refused-*.txt")
    assert path.name == "refused-1.txt"
    assert path.read_text().endswith("Run `pip install peft==0.18.0` on that machine.")
