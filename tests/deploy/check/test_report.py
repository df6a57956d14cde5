import pytest

from coterie.deploy.check.report import check_folder, check_together
from coterie.deploy.check.schemas import Schemas
from tests.support.deployments import CASES, changes, program


@pytest.mark.slow
@pytest.mark.parametrize("version", ["1.27", ""])
@pytest.mark.parametrize("case", CASES)
def test_every_generated_file_passes(deployment, case, version):
    report = check_folder(deployment(case)[0], program(), version)
    assert report.problems == []
    assert bool(report.notes) == case.startswith("ray")


EVERY_ONE = pytest.param(1, marks=[pytest.mark.processes, pytest.mark.slow])


@pytest.mark.slow
@pytest.mark.parametrize("every", [29, EVERY_ONE])
@pytest.mark.parametrize("case", CASES)
def test_seeded_mistakes_are_caught(deployment, case, every):
    manifests, schemas = list(deployment(case)[1].values()), Schemas.load()
    assert not any(check_together(manifests, program()))
    mistakes = [change for each in manifests for change in changes(each) if change.mistake]
    assert len(mistakes) > 300
    assert [str(m) for m in mistakes[::every] if not m.is_caught(manifests, schemas)] == []
