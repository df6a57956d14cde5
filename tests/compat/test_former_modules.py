"""Programs that import a module by its path in an earlier release keep working."""

import importlib
from pathlib import Path

import pytest

import coterie
from coterie.former_modules import MODULES

SOURCES = Path(coterie.__file__).parent


def is_real(name):
    path = SOURCES / name.replace(".", "/")
    return path.with_suffix(".py").exists() or (path / "__init__.py").exists()


def test_each_former_module_leads_to_real_ones():
    assert [name for name in MODULES if is_real(name)] == []
    assert [name for names in MODULES.values() for name in names if not is_real(name)] == []


def test_a_module_that_was_split_has_the_names_of_all_parts():
    from coterie.engines.run_folder import RunResult, open_run_folder

    from coterie.launch import result
    from coterie.runs.folder import run_folder

    assert (RunResult, open_run_folder) == (result.RunResult, run_folder.open_run_folder)


def test_modules_of_a_former_package_are_found():
    from coterie.engines.federation import python_api

    assert python_api.federate is coterie.federate


def test_other_modules_are_still_missing():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("coterie.engines.federation.nothing")
