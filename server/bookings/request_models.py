"""Pydantic models for the request bodies of the `bookings` service, and the functions that parse requests."""

import json
import re
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from hashlib import sha256
from typing import Annotated, Any, Literal, Self, TypeVar

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    model_validator,
)

from server.rejection import RequestRejectedError, refuse_control_characters

M = TypeVar("M", bound=BaseModel)

DEFAULT_PAGE_SIZE = 50
MAX_PAGE_SIZE = 200
MAX_BOOKINGS_PER_REQUEST = 50

OFFER_ID_PATTERN = re.compile(r"[A-Za-z0-9._~-]{1,64}")
IDEMPOTENCY_KEY_PATTERN = re.compile(r"[\x21-\x7e]{1,200}")
JSON_NUMBER_PATTERN = re.compile(r"-?(0|[1-9][0-9]{0,19})(\.[0-9]{1,20})?([eE][+-]?[0-9]{1,3})?")
"""A JSON number (RFC 8259, section 6), limited in length so that conversion is exact and cheap."""


@dataclass(frozen=True)
class RawJsonNumber:
    """The source text of a JSON number with a fraction or exponent, which a float would round."""

    text: str


MAX_EMAIL_LENGTH = 200
"""The width of the `email` columns in the database."""


def _validate_email(value: str) -> str:
    refuse_control_characters(value)

    lower = value.lower()  # Lowercasing can add characters: İ becomes two.
    if re.fullmatch(r"[^@\s]+@[^@\s]+", lower) and len(lower) <= MAX_EMAIL_LENGTH:
        return lower
    raise ValueError("must be an e-mail address")


def _validate_line(value: str) -> str:
    if not value.strip():
        raise ValueError("must not be blank")
    refuse_control_characters(value)
    return value


def _validate_lines(value: str) -> str:
    _validate_line(re.sub(r"\r?\n|\t", " ", value))
    return value


def _validate_offer_id(value: str) -> str:
    if OFFER_ID_PATTERN.fullmatch(value):
        return value
    raise ValueError("must be 1 to 64 letters, digits or . _ ~ -")


def _parse_price(value: Any) -> Decimal:
    text = value.text if isinstance(value, RawJsonNumber) else str(value) if type(value) is int else value
    if isinstance(text, str) and JSON_NUMBER_PATTERN.fullmatch(text):
        return Decimal(text)
    raise ValueError("must be a number such as 649.50")


def _parse_date(value: Any) -> date:
    if isinstance(value, str) and re.fullmatch(r"[0-9]{4}-[0-9]{2}-[0-9]{2}", value):
        try:
            return date.fromisoformat(value)
        except ValueError:
            pass
    raise ValueError("must be a date such as 2026-05-01")


IsoDate = Annotated[date, BeforeValidator(_parse_date)]
ShortText = Annotated[str, Field(max_length=200), AfterValidator(_validate_line)]
LongText = Annotated[str, Field(max_length=2000), AfterValidator(_validate_lines)]
PaymentStatus = Literal["pending", "paid", "failed", "refunded"]


class _RequestBody(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class OfferRequest(_RequestBody):
    """The body of `PUT /offers/ID`. All prices are in one currency, with at most two decimals."""

    title: ShortText
    capacity: int = Field(strict=True, ge=0, le=1_000_000)
    price: Annotated[Decimal, BeforeValidator(_parse_price)] = Field(
        ge=0, le=Decimal("1e9"), decimal_places=2, allow_inf_nan=False
    )

    @property
    def cents(self) -> int:
        return int(self.price * 100)


class Customer(_RequestBody):
    """The contact details of the customer in a booking request."""

    name: ShortText
    email: Annotated[str, Field(max_length=MAX_EMAIL_LENGTH), AfterValidator(_validate_email)]
    phone: ShortText | None = None


class TravelDetails(_RequestBody):
    """The optional fields of a booking request, such as the travel dates, flight and hotel."""

    travel_date: IsoDate | None = None
    return_date: IsoDate | None = None
    destination: ShortText | None = None
    departure_city: ShortText | None = None
    flight_number: ShortText | None = None
    hotel: ShortText | None = None
    room_type: ShortText | None = None
    payment_method: ShortText | None = None
    agency: ShortText | None = None
    special_requests: LongText | None = None
    loyalty_number: ShortText | None = None

    @model_validator(mode="after")
    def _check_date_order(self) -> Self:
        if self.travel_date and self.return_date and self.return_date < self.travel_date:
            raise ValueError("return_date must not be before travel_date")
        return self


class BookingRequest(TravelDetails):
    """The body of `POST /bookings`."""

    offer: Annotated[str, AfterValidator(_validate_offer_id)]
    seats: int = Field(strict=True, ge=1, le=1000)
    customer: Customer
    payment_status: PaymentStatus = "pending"

    @property
    def details(self) -> dict[str, Any]:
        """The fields of `TravelDetails` as a JSON-serializable dictionary."""
        return self.model_dump(mode="json", include=set(TravelDetails.model_fields))


class BatchBookingRequest(_RequestBody):
    """The body of a `POST /bookings` with several bookings, of which either all or none are created."""

    bookings: tuple[BookingRequest, ...] = Field(min_length=1, max_length=MAX_BOOKINGS_PER_REQUEST)


class PaymentRequest(_RequestBody):
    """The body of `PATCH /bookings/ID`."""

    payment_status: PaymentStatus
    payment_method: ShortText | None = None


_JSON_ERROR_MESSAGES = {
    "model_type": "Input should be an object",
    "tuple_type": "Input should be a valid array",
}
"""Replacements, by error type, for pydantic messages that name Python types instead of JSON types."""


def parse_body(model: type[M], body: bytes) -> M:
    """Parse a JSON body into `model`, or reject it with a 400 that names the first invalid field."""
    return _validate(model, _decode_json(body))


def _decode_json(body: bytes) -> Any:
    """Read JSON without rounding: numbers with a fraction or an exponent become `RawJsonNumber`."""
    try:
        return json.loads(body.decode(), parse_float=RawJsonNumber, parse_constant=_reject_constant)
    except UnicodeDecodeError:
        reason = "it is not UTF-8"
    except json.JSONDecodeError as error:
        reason = str(error)
    except RecursionError:
        reason = "it is nested too deeply"
    except ValueError as error:  # Raised by `_reject_constant`, or for an oversized integer.
        reason = str(error).partition(";")[0]
    raise RequestRejectedError(400, f"the body is wrong: Invalid JSON: {reason}")


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not a valid JSON number")


def _validate(model: type[M], value: Any) -> M:
    try:
        return model.model_validate(value)
    except ValidationError as error:
        first_error = error.errors(include_url=False, include_context=False)[0]
    field_path = ".".join(map(str, first_error["loc"]))
    reason = _JSON_ERROR_MESSAGES.get(first_error["type"]) or first_error["msg"].removeprefix("Value error, ")
    raise RequestRejectedError(
        400, f"{field_path}: {reason}" if field_path else f"the body is wrong: {reason}"
    ) from None


def parse_bookings(body: bytes) -> tuple[tuple[BookingRequest, ...], bool]:
    """Parse the body of `POST /bookings`. Return the bookings and whether the request is a batch.

    Raises:
        RequestRejectedError: The body is invalid.
    """
    value = _decode_json(body)
    is_batch = isinstance(value, dict) and "bookings" in value
    return (
        _validate(BatchBookingRequest, value).bookings if is_batch else (_validate(BookingRequest, value),)
    ), is_batch


def hash_request(bookings: tuple[BookingRequest, ...], *, is_batch: bool) -> str:
    """Return a digest of the request that is independent of whitespace and field order."""
    payload: Any = [booking.model_dump(mode="json") for booking in bookings]
    if is_batch and len(bookings) == 1:
        # Only a batch of one could collide with a single booking. All other digests must stay unchanged
        # because they are stored with existing keys.
        payload = {"bookings": payload}
    return sha256(json.dumps(payload, sort_keys=True).encode()).hexdigest()


def parse_page_query(after: str | None, limit: str | None) -> tuple[str, int]:
    """Return the query parameters `after` (the previous page's last id, or "") and `limit` (page size).

    Raises:
        RequestRejectedError: The limit is not a number or is out of range.
    """
    if limit is None:
        return after or "", DEFAULT_PAGE_SIZE
    if not (re.fullmatch(r"[0-9]{1,3}", limit) and 1 <= int(limit) <= MAX_PAGE_SIZE):
        raise RequestRejectedError(
            400, f"limit must be a number from 1 to {MAX_PAGE_SIZE}, not {limit[:40]!r}"
        )
    return after or "", int(limit)
