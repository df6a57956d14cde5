"""The base classes of the `task` section, through which each kind of task describes itself.

To add a kind, derive its section from `TaskSection`, and add it to `AnySpec` in `task_specs.py`.
The section names its code as `module:function`, so that only the jobs of that kind import it. Its
task supplies the questions of `tasks/learning_check.py`. No torch is imported.
"""

from __future__ import annotations

import abc
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self

from coterie.config.data_names import listed
from coterie.config.fields import JobSection
from coterie.config.precision import PrecisionName

DATA_KEYS = {"train", "validation", "test"}
SPLIT_VERSION: Final = 2


@dataclass(frozen=True)
class BaseModelRef:
    """The pretrained model that a task fine-tunes."""

    key: str  # the key of the section that names it
    name: str  # a Hub ID or a folder
    revision: str | None
    may_run_code: bool = False  # whether Python code that comes with the model may run


class TaskSection(JobSection):
    """The keys of one kind of task, and what the rest of Coterie needs to know about that kind.

    A subclass has the fields `kind`, with its name, and `precision`. It sets `builder` and
    `model_builder`, and defines `scores` and `describe`. If it reads files, it names them in
    `train`, `validation` and `test`.
    """

    if TYPE_CHECKING:  # Subclasses declare it, because the order of keys is that of stored jobs.
        precision: PrecisionName = "auto"

    builder: ClassVar[str]
    """A function of `(name, spec, root)` that loads the data and returns the task."""
    model_builder: ClassVar[str | None] = None
    """A function of `(spec, root, weights, signature)` that builds the model of a finished run
    without its data. It returns the model, and the weights to load into it. With None, the caller
    of `coterie.load` has to pass the model, unless `load_trained` builds this kind itself."""
    validates_itself: ClassVar[bool] = False
    """Whether the task checks its own model, instead of computing a trial loss on two samples."""
    has_datasets: ClassVar[bool] = True
    """Whether the samples exist before training, so that agents can receive them."""
    optional_packages: ClassVar[tuple[str, ...]] = ()
    """The packages that the task may import in addition to `needed_packages`."""
    preprocessing_keys: ClassVar[frozenset[str]] = frozenset()
    """The keys that give the model's inputs and outputs their meaning. A resumed run keeps them."""

    @property
    @abc.abstractmethod
    def scores(self) -> tuple[str, ...]:
        """The metrics that the task reports, which `until` and `best` can use."""

    @abc.abstractmethod
    def describe(self) -> str:
        """Tell a machine's owner what its agent does, as in "trains shop:net on shop:orders"."""

    @classmethod
    def code_names(cls) -> tuple[str, ...]:
        """Return the functions and classes that an agent imports in order to build the task."""
        return (cls.builder,)

    @property
    def subtasks(self) -> Mapping[str, TaskSection]:
        """The tasks by name, if the section consists of several."""
        return {}

    @property
    def base_model(self) -> BaseModelRef | None:
        """The pretrained model that the task fine-tunes, if it has one."""
        return None

    @property
    def data_paths(self) -> dict[str, list[str]]:
        """The files, folders and Hub datasets that the task reads, by key."""
        values = self.model_dump(include=DATA_KEYS)
        return {key: listed(each) for key, each in values.items() if isinstance(each, str | list)}

    @property
    def model_paths(self) -> dict[str, list[str]]:
        """The Hub IDs or folders of the pretrained models and adapters that it loads, by key."""
        if (base := self.base_model) is None:
            return {}
        return {base.key: [base.name]}

    @property
    def needed_packages(self) -> dict[str, str]:
        """The packages without which a run is refused, each with the feature that needs it."""
        return {}

    @property
    def can_be_split(self) -> bool:
        """Whether the model can be trained in stages, which all see the whole batch."""
        return False

    def pinned(self, stored: Mapping[str, Any] | None) -> Self:
        """Return the section with the versions of its rules, which must not change during a run.

        Args:
            stored: The section in the checkpoint that is resumed. With None, a new run gets the
                newest versions unless the section names others.

        Raises:
            JobError: If the section names another version than the checkpoint has.
        """
        return self


class SplitSpec(TaskSection):
    """A task whose samples Coterie reads itself, and divides into training and held-out ones."""

    if TYPE_CHECKING:  # Subclasses declare it, because the order of keys is that of stored jobs.
        split_version: int | None

    @property
    def splits_by_content(self) -> bool:
        """Whether samples are held out by their content. Only earlier runs have no version."""
        return self.split_version == SPLIT_VERSION

    def pinned(self, stored: Mapping[str, Any] | None) -> Self:
        new = self.split_version or SPLIT_VERSION
        version = new if stored is None else stored.get("split_version")
        return self.model_copy(update={"split_version": version})


class PretrainedSpec(SplitSpec):
    """A task that can fine-tune the model named by its keys `pretrained` and `revision`."""

    if TYPE_CHECKING:  # Subclasses declare these, because their order is that of stored jobs.
        pretrained: str | None
        revision: str | None

    @property
    def base_model(self) -> BaseModelRef | None:
        if not self.pretrained:
            return None
        return BaseModelRef("pretrained", self.pretrained, self.revision)
