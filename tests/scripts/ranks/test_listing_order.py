"""Ranks on several machines see the files of a folder in the same order."""

import glob
import os
import random
import shutil

from coterie.scripts.ranks.files.listing_order import sort_listings


def test_every_way_to_list_a_folder_is_sorted(tmp_path):
    names = [f"{number:02}-样本.txt" for number in range(30)]
    for name in random.Random(0).sample(names, len(names)):
        (tmp_path / name).touch()
    with sort_listings():
        assert os.listdir(tmp_path) == names
        assert next(os.walk(tmp_path))[2] == names
        assert glob.glob("*.txt", root_dir=tmp_path) == names
        assert [each.name for each in tmp_path.iterdir()] == names
        assert [each.name for each in tmp_path.glob("*.txt")] == names
        assert [each.name for each in tmp_path.rglob("*.txt")] == names
        assert [each.name for each in tmp_path.glob("*")] == names
        shutil.rmtree(tmp_path)
