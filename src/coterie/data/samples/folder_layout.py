"""Finds the splits and the classes of a dataset in the paths of its folders. It reads no files.

A layout names the levels of folders above a sample, as `ANY/CLASS` or `CLASS/train` do.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from coterie.config.images_spec import ANY, CLASS, NAME
from coterie.errors import JobError
from coterie.machine.console.shell_commands import shell_words
from coterie.runs.log.event_text import join_some

Parts = tuple[str, ...]

CLASS_FOLDERS = "Put the images of each class in a subfolder with the name of that class."
NO_CLASSES = (
    f"{CLASS_FOLDERS} If the files have names such as cat.12.jpg, pass --set task.layout={NAME}."
)
TRAIN = frozenset({"train", "training", "trainset", "trainval"})
VALIDATION = frozenset({"val", "valid", "validation", "valset", "dev", "eval"})
TEST = frozenset({"test", "testing", "testset"})
CONTAINERS = frozenset({"images", "image", "imgs", "img", "jpegimages"})
MIN_IDS = 5


@dataclass(frozen=True)
class Splits:
    """The folders of the training and validation samples, and the layouts below them."""

    train: Path
    layout: str = CLASS
    test: Path | None = None
    test_layout: str = CLASS


@dataclass(frozen=True)
class Folder:
    """A folder that has samples somewhere below it."""

    path: Path
    children: dict[str, Folder]
    num_samples: int

    @classmethod
    def of(cls, path: Path, files: Collection[Parts]) -> Folder:
        """Build the tree from the paths of the samples below `path`."""
        below: dict[str, list[Parts]] = {}
        for parts in files:
            if len(parts) > 1:
                below.setdefault(parts[0], []).append(parts[1:])
        return cls(path, {n: cls.of(path / n, each) for n, each in below.items()}, len(files))

    @property
    def unwrapped(self) -> Folder:
        """The first folder at or below this one that is more than the wrapper of an archive."""
        if len(self.children) == 1:
            (child,) = self.children.values()
            if 2 * child.num_samples > self.num_samples:
                return child.unwrapped
        return self

    @property
    def names(self) -> set[str]:
        """The names of the subfolders within any wrappers."""
        return set(self.unwrapped.children)

    def named(self, words: Collection[str]) -> list[Folder]:
        """Return the subfolders with one of these names, or else those with one in their names."""
        exact = [each for name, each in self.children.items() if name.casefold() in words]
        return exact or [each for name, each in self.children.items() if has_word(name, words)]


def has_word(name: str, words: Collection[str]) -> bool:
    """Check whether a name contains one of some words.

    >>> has_word("seg_train", TRAIN), has_word("trainLabels", TRAIN), has_word("strain", TRAIN)
    (True, True, False)
    """
    return any(each.casefold() in words for each in re.findall("[A-Z]?[a-z]+|[A-Z]+", name))


def read_path(path: str, layout: str) -> tuple[str, Parts] | None:
    """Return a sample's class and its other folders, or None if the layout leaves it out.

    >>> read_path("ann/ill/left/1.png", "ANY/CLASS"), read_path("ill/masks/1.png", "CLASS/images")
    (('ill', ('ann', 'left')), None)
    >>> read_path("great_dane_12.jpg", "NAME")
    ('great_dane', ())
    """
    *folders, file = path.split("/")
    if layout == NAME:
        label = re.sub(r"[\d\W_]+$", "", file.rpartition(".")[0])
        return (label, (*folders,)) if label else None
    levels = layout.split("/")
    pairs = [*zip(levels, folders, strict=False)]
    if len(pairs) < len(levels) or any(level not in (CLASS, ANY, name) for level, name in pairs):
        return None
    others = (*(name for level, name in pairs if level == ANY), *folders[len(levels) :])
    return "/".join(name for level, name in pairs if level == CLASS), others


def find_splits(top: Folder, layout: str = "") -> Splits:
    """Find the splits at any depth, and the level of the classes in them unless `layout` gives it.

    Raises:
        JobError: If the folders can be read in several ways.
    """
    folder = top.unwrapped
    if not folder.children and layout != NAME:
        if folder is not top:
            raise JobError(f"{top.path} has only one class, {folder.path.name}. {NO_CLASSES}")
        raise JobError(f"The images in {top.path} have no classes. {NO_CLASSES}")
    if any(has_word(level, TRAIN) for level in layout.split("/")):  # It selects the split itself.
        return Splits(folder.path, layout)
    if train := _training_split(folder):
        return _with_validation(train, folder, layout)
    if not layout and (inner := _splits_within_classes(folder)):
        return inner
    if holders := [each for each in folder.children.values() if _has_splits(each)]:
        return find_splits(_only(holders, folder), layout)
    return Splits(folder.path, layout) if layout else _classes_in(folder)


def _has_splits(folder: Folder) -> bool:
    inner = folder.unwrapped
    return bool(_training_split(inner)) or any(map(_has_splits, inner.children.values()))


def _training_split(folder: Folder) -> Folder | None:
    """Return the training split among the subfolders. A class may also be called "train"."""
    if not (found := folder.named(TRAIN)):
        return None
    classes = found[0].names
    others = [each.names for each in folder.children.values() if each is not found[0]]
    if classes and (not any(others) or any(classes & each for each in others)):
        return _only(found, folder)
    are_all_splits = all(has_word(name, TRAIN | VALIDATION | TEST) for name in folder.children)
    if folder.named(VALIDATION | TEST) and (classes or are_all_splits):
        return _only(found, folder)
    return None


def _only(found: Sequence[Folder], folder: Folder) -> Folder:
    if len(found) > 1:
        raise JobError(
            f"{folder.path} holds several sets of training images. Name one of "
            f"{join_some([str(each.path) for each in found], ', ')}."
        )
    return found[0]


def _with_validation(train: Folder, parent: Folder, layout: str) -> Splits:
    if not train.names and layout != NAME:
        raise JobError(f"{train.path} has no subfolders for two or more classes. {NO_CLASSES}")
    splits = find_splits(train, layout)
    for each in parent.named(VALIDATION):
        has_labels = each.names or each.children.keys() - {each.path.name, *CONTAINERS}
        if each is not train and has_labels:
            test = each.unwrapped if each.names else each
            return replace(splits, test=test.path, test_layout=splits.layout)
    return splits


def _splits_within_classes(folder: Folder) -> Splits | None:
    """Read folders such as `cat/train` and `cat/test`."""
    first, *others = folder.children.values()
    if not (found := first.named(TRAIN)):
        return None
    name = found[0].path.name
    if not others or not all(name in each.children for each in others):
        return None
    if _recurring([each.children[name] for each in (first, *others)]):  # Each has all classes.
        return None
    splits = Splits(folder.path, f"{CLASS}/{name}")
    # `evaluate` could not be given the test images alone, so they replace a validation split.
    for test in first.named(VALIDATION) or first.named(TEST):
        return replace(splits, test=folder.path, test_layout=f"{CLASS}/{test.path.name}")
    return splits


def _classes_in(folder: Folder) -> Splits:
    """Decide whether the subfolders are the classes."""
    children = folder.children
    for name, child in children.items():
        others = {n: each.num_samples for n, each in children.items() if n != name}
        if len(child.names & others.keys()) > 1:
            if others == {n: each.num_samples for n, each in child.unwrapped.children.items()}:
                return _classes_in(child.unwrapped)  # Many archives hold their images twice.
            raise JobError(
                f"{child.path} has subfolders with the names of the classes beside it. Name that "
                f"folder, or move it out of {folder.path}."
            )
    names = join_some([*children], ", ")
    if any(name.casefold() in CONTAINERS for name in children):
        raise JobError(
            f"The subfolders of {folder.path} are {names}, which are probably not classes. Name "
            f"the folder that holds the classes, or confirm these with {layout_option(CLASS)}."
        )
    if not (recurring := _recurring([*children.values()])):
        return Splits(folder.path)
    if _are_ids(recurring) and not _are_ids([*children]) and len(recurring) > len(children):
        return Splits(folder.path)
    may_be_classes = not (_are_ids(recurring) or CONTAINERS & {*map(str.casefold, recurring)})
    if may_be_classes and _are_ids([*children]) and len(children) > len(recurring):
        return Splits(folder.path, f"{ANY}/{CLASS}")
    raise JobError(
        f"The folders {names} of {folder.path} share the subfolders {join_some(recurring, ', ')}, "
        f"so either level may be the classes. Pass {layout_option(CLASS)} for the upper level, or "
        f"{layout_option(f'{ANY}/{CLASS}')} for the lower one. To read only some of the folders, "
        f"name them, as in {layout_option(f'{CLASS}/{recurring[0]}')} or "
        f"{layout_option(f'{min(children)}/{CLASS}')}."
    )


def layout_option(layout: str) -> str:
    """Return the option that sets a layout."""
    return f"--set {shell_words(f'task.layout={layout}')}"


def _recurring(folders: Sequence[Folder]) -> list[str]:
    """Return the names of all subfolders, if there are several and most of them recur."""
    counts = Counter(n for each in folders for n in each.names or each.children)
    num_recurring = sum(count for count in counts.values() if count > 1)
    return sorted(counts) if len(counts) > 1 and 2 * num_recurring > counts.total() else []


def _are_ids(names: Sequence[str]) -> bool:
    """Check whether names differ only in numbers, and are not the indices of classes.

    >>> [_are_ids([f"{stem}{n}" for n in range(9)]) for stem in ("video_", "103", "", "class_")]
    [True, True, False, False]
    """
    stem, *others = {re.sub(r"\d+", "", name) for name in names}
    if others or len(names) < MIN_IDS or has_word(stem, ("c", "class", "label", "category")):
        return False
    return bool(stem) or max(map(int, names)) > 2 * len(names)
