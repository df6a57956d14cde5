"""Huge pages are requested only where that helps, and never against the user's word."""

from __future__ import annotations

import os

import pytest

from coterie.machine.torch_import import TORCH_VARIABLE, request_huge_pages


@pytest.mark.parametrize(
    ("kernel_setting", "given", "expected"),
    [
        ("always [madvise] never\n", None, "1"),
        ("always [madvise] never\n", "0", "0"),
        ("[always] madvise never\n", None, None),
        ("always madvise [never]\n", None, None),
        (None, None, None),
    ],
)
def test_the_variable_follows_the_kernel(kernel_setting, given, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {} if given is None else {TORCH_VARIABLE: given})
    if kernel_setting is not None:
        (tmp_path / "enabled").write_text(kernel_setting)
    request_huge_pages(tmp_path / "enabled")
    assert os.environ.get(TORCH_VARIABLE) == expected
