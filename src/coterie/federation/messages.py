"""The messages between a federation and its guests: a line of JSON, then a payload, never code."""

from __future__ import annotations

from typing import Annotated, Any, Literal, NamedTuple

from pydantic import Field, TypeAdapter, ValidationError

from coterie.cluster.transport.control.message_base import Count, NonNegative, WireMessage
from coterie.errors import CoterieError
from coterie.runs.log.event_text import printable

MAX_HEADER_BYTES = 1 << 16
MAX_SAMPLES = 10**9
RUN_IS_OVER = "the run is over"  # the text of the last dismissal

NumSamples = Annotated[int, Field(ge=1, le=MAX_SAMPLES)]
Figure = Annotated[float, Field(gt=-1e30, lt=1e30, allow_inf_nan=False)]


class Refusal(CoterieError):
    """The reason for refusing a message. It is a strike unless an honest guest could cause it."""

    def __init__(self, field: str, expected: str, found: object, is_strike: bool = True) -> None:
        self.field = printable(field[:80])
        self.expected = expected
        self.found = printable(str(found)[:80])
        self.is_strike = is_strike
        super().__init__(f"{self.field}: expected {expected}, found {self.found}")


class FederationMessage(WireMessage):
    """The base class of the messages in both directions."""

    ticket: Count = 0  # a response repeats the ticket of its request
    payload: bytes = Field(default=b"", exclude=True, repr=False)


# -- to guests -------------------------------------------------------------------------------------


class TermsOffer(FederationMessage):
    """The guest's name and the server's version. The payload holds the terms."""

    kind: Literal["offer"] = "offer"
    name: str
    version: str


class GroupRates(NamedTuple):
    """What the scheduler has set in one parameter group of the optimizer."""

    lr: NonNegative
    momentum: NonNegative | None = None  # None unless the scheduler changes it


class ModelMessage(FederationMessage):
    """A request whose payload starts with the shared values."""

    counted: tuple[Count, Figure] = (0, 1.0)  # last counted round, and its clip factor
    best_round: Count = 0  # for personal parameters, which have to suit the best weights


class Train(ModelMessage):
    """A request to train. The payload holds the shared values, then SCAFFOLD's control variate."""

    kind: Literal["train"] = "train"
    round: Count
    rates: tuple[GroupRates, ...] = ()  # empty without a scheduler


class Evaluate(ModelMessage):
    """A request for the metrics of some shared values on the guest's held-out data."""

    kind: Literal["evaluate"] = "evaluate"


class FinalModel(ModelMessage):
    """The end of the run. The payload holds the shared values that the owner keeps."""

    kind: Literal["final-model"] = "final-model"


class Notice(FederationMessage):
    """A text for the guest's user."""

    kind: Literal["notice"] = "notice"
    text: str
    is_dismissal: bool = False


# -- from guests -----------------------------------------------------------------------------------


class AskTerms(FederationMessage):
    """A request for the terms."""

    kind: Literal["ask-terms"] = "ask-terms"


class Join(FederationMessage):
    """Consent to the terms with this digest. The guest repeats it on each new connection."""

    kind: Literal["join"] = "join"
    terms: str


class Leave(FederationMessage):
    """Notice that the guest is leaving. It may return later."""

    kind: Literal["leave"] = "leave"


class Update(FederationMessage):
    """A guest's update. The payload holds the global values minus the local ones.

    `scores` are the metrics of the global model, before the local training.
    """

    kind: Literal["update"] = "update"
    layout: str
    num_samples: NumSamples
    loss: Figure | None = None
    scores: dict[str, Figure] = Field(default_factory=dict)


class Receipt(FederationMessage):
    """The scores of a model, or confirmation that an update is ready to be masked."""

    kind: Literal["receipt"] = "receipt"
    scores: dict[str, Figure] = Field(default_factory=dict)
    weight: Annotated[int, Field(ge=0, le=MAX_SAMPLES)] = 0  # the held-out samples or tokens
    baseline: tuple[dict[str, Figure], dict[str, Figure]] = ({}, {})  # its lowest and highest


class BudgetUsed(FederationMessage):
    """Notice that the guest's privacy budget allows no further round."""

    kind: Literal["budget-used"] = "budget-used"


class SecureStep(FederationMessage):
    """A request or response in one phase of secure aggregation."""

    kind: Literal["secure-step"] = "secure-step"


_BY_KIND = Field(discriminator="kind")
FROM_GUEST: TypeAdapter[Any] = TypeAdapter(
    Annotated[AskTerms | Join | Leave | Update | Receipt | BudgetUsed | SecureStep, _BY_KIND]
)
TO_GUEST: TypeAdapter[Any] = TypeAdapter(
    Annotated[TermsOffer | Train | Evaluate | FinalModel | Notice | SecureStep, _BY_KIND]
)


def max_message_bytes(num_values: int) -> int:
    """Return the size limit for messages: 8 bytes for each value, plus terms or keys."""
    return 8 * num_values + (8 << 20)


def encode(message: FederationMessage) -> bytes:
    """Serialise a message."""
    return b"\n".join((message.model_dump_json().encode(), message.payload))


def decode(direction: TypeAdapter[Any], data: bytes) -> FederationMessage:
    """Parse a message of the given direction, or raise Refusal.

        >>> decode(FROM_GUEST, b'{"kind": "update", "layout": "a1", "num_samples": -900}')
        Traceback (most recent call last):
        coterie.federation.messages.Refusal: num_samples: expected greater than or equal to 1, \
found -900
        
    """
    header, _, payload = data.partition(b"\n")
    if len(header) > MAX_HEADER_BYTES:
        raise Refusal("header", f"{MAX_HEADER_BYTES:,} bytes at most", f"{len(header):,}")
    try:
        message: FederationMessage = direction.validate_json(header, strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        if not (field := ".".join(map(str, first["loc"][1:]))):
            raise Refusal("header", "JSON of a known kind", repr(header[:80])) from None
        if first["type"] == "missing":
            raise Refusal(field, "a value", "none") from None
        expected = "no such field" if first["type"] == "extra_forbidden" else first["msg"]
        raise Refusal(field, expected.removeprefix("Input should be "), first["input"]) from None
    return message.model_copy(update={"payload": payload})
