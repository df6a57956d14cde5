"""With --no-share-data, a rank takes no sample to another machine, and still ends as it would."""

import pytest

from tests.support.followed_ranks import Attempt, assert_same_files, write_script

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOOP = """
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 5)
total, seen = 0.0, {}
for epoch in range(4):
    for batch in loader:
        marked = torch.tensor([4711.25, rank])
        train(batch)
        schedule.step()
        total += float(batch.sum())
        TEXTS
open(f"totals-{rank}.txt", "w").write(repr([total, seen]))
"""
TEXTS = "seen[f'Patient-{rank}'] = [f'Diagnosis-{float(batch.sum())}']"


@pytest.mark.parametrize(
    ("machine", "skips", "texts"),
    [("spare", True, "pass"), ("spare", False, TEXTS), ("laptop", True, TEXTS)],
)
def test_only_the_same_machine_gets_its_samples_back(tmp_path, machine, skips, texts):
    script = write_script(tmp_path, LOOP.replace("TEXTS", texts))
    plain = Attempt(tmp_path / "plain", script, is_followed=False).succeed()
    stopped = Attempt(tmp_path / "stopped", script, until={"steps": 15}, joined_machine="laptop")
    run = stopped.succeed().resumed(tmp_path / "run", skips=skips, joined_machine=machine).succeed()
    received = " ".join(run.reports("received by 1"))
    found = [each in received for each in ("4.7112e+03", "Patient", "Diagnosis")]
    assert found == [machine == "laptop"] * 3
    assert_same_files(run.cwd, plain.cwd)
