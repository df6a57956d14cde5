"""The services that send models and backups over the fetch channel, and their JSON messages."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from typing import Annotated, Literal, Self

from pydantic import BaseModel, Field, ValidationError

from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import Listing, block_hash

# Each service has its own thread, so a slow listing delays neither blocks nor reports.
NEEDED_MODELS = "needed models"
MODEL_LISTING = "model listings"
MODEL_BLOCKS = "model files"
MODEL_HOLDERS = "model holders"
BACKUP_STATUS = "backup status"
BACKUP_BLOCKS = "backup files"
DATA_LISTING = "data listings"
RUN_LISTING = "run listings"
WEIGHT_BLOCKS = "weights"


class Message(BaseModel, frozen=True):
    """A request or a response."""

    def encode(self) -> bytes:
        """Return the message as JSON."""
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Validate a message from another machine, or raise FetchError."""
        try:
            return cls.model_validate_json(data)
        except ValidationError as error:
            raise FetchError(
                f"The other machine sent an invalid message ({error.errors()[0]['msg']}). Install "
                "the same version of Coterie on both machines."
            ) from None


class ModelRequest(Message, frozen=True):
    """Asks for the listing of a model, which is named as in the job or the code."""

    name: str
    revision: str | None = None
    with_weights: bool = True
    only_folders: bool = False  # The agent downloads models from the Hub itself.


class NeededModels(Message, frozen=True):
    """The models that an agent can fetch before it knows the job."""

    models: list[ModelRequest]


class ModelListing(Message, frozen=True):
    """The files of a model, or the reason why the run does not send it."""

    files: Listing = Field(default_factory=dict)
    commit: Annotated[str, Field(pattern=r"^([0-9a-f]{40}|[0-9a-f]{64})$")] | None = None
    reason: str = ""

    @property
    def digest(self) -> str:
        """The name that identifies these files by their content."""
        return block_hash(ModelListing(files=self.files).encode())[:32]


class Holder(Message, frozen=True):
    """A joined machine that passes on a model, which it may still be receiving."""

    model: str  # the digest of the listing
    host: IPv4Address | IPv6Address
    port: Annotated[int, Field(gt=0, lt=1 << 16)]
    key: str = Field(repr=False)  # The holder admits no other key, and tells it only to the run.
    only_for: str = ""  # the holder's own machine, if no other one can reach its address


class ChainPlace(Message, frozen=True):
    """The run's response to a `Holder`, with the machine from which it can fetch the model."""

    previous: Holder | None = None
    position: int = 0


class WeightsListing(Message, frozen=True):
    """The files that a stage or a replica is told to fetch."""

    model: str
    files: Listing
    shows_progress: bool


class BackupReport(Message, frozen=True):
    """The state of the backup, which the backup machine regularly sends to the run."""

    version: str = ""  # of the copy
    step: int = 0
    command: str = ""  # that resumes from the copy
    problem: str = ""  # why the last attempt failed
    missing: str = ""  # what a resume needs in addition to the copy
    is_leaving: bool = False


class BackupStatus(Message, frozen=True):
    """The run's response to a `BackupReport`, with the newest version of its files."""

    version: str  # "" before the first checkpoint
    run_id: Annotated[str, Field(pattern=r"^[0-9a-f]{6}$")]
    phase: Literal["training", "ending", "ended"]


class BackupListing(Message, frozen=True):
    """The data files of a job, or one version of its run."""

    files: Listing
    version: str = ""
    data_names: dict[str, list[str]] = Field(default_factory=dict)  # by job key, in their order
