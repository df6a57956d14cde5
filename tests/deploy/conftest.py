import shutil
from functools import cache

import pytest

from coterie.deploy.check.report import check_folder
from tests.support.deployments import CASES, generate, program


@pytest.fixture(scope="session")
def deployment(tmp_path_factory):
    """The folder and objects of a case, made once."""

    @cache
    def make(case):
        folder = tmp_path_factory.mktemp(case)
        return folder, generate(folder, *CASES[case])

    return make


@pytest.fixture
def problems_after(deployment, tmp_path):
    """What the check says once a text in a file of a case is replaced."""

    def check(case, file, old, new):
        shutil.copytree(deployment(case)[0], tmp_path, dirs_exist_ok=True)
        text = (tmp_path / file).read_text()
        assert old in text
        (tmp_path / file).write_text(text.replace(old, new))
        return "\n".join(map(str, check_folder(tmp_path, program()).problems))

    return check
