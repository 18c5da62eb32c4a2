"""Validates the identifiers, values, dates, services and service paths of NGSI-v2."""

import re
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from cluster.helpers.timestamps import iso_text
from cluster.ngsi.errors import NgsiError

NESTING_MAX: Final = 50
PATHS_MAX: Final = 10
ALL_PATHS: Final = "/#"
FORBIDDEN: Final = re.compile("[<>\"'=;()]")
"""The characters that NGSI-v2 forbids in text, because many of its consumers do not escape them."""

_IDENTIFIER: Final = re.compile(r"[!$%*-.0-9:@-~]{1,256}")
_SERVICE: Final = re.compile(r"\w{0,50}", re.ASCII)
_PATH: Final = re.compile(r"(/\w{1,50}){0,10}(/#)?", re.ASCII)
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d(T\d\d(:?\d\d(:?\d\d(\.\d+)?)?)?(Z|[+-]\d\d(:?\d\d)?)?)?", re.ASCII)


def identifier(value: object, what: str) -> str:
    """Validate and return an id, a type or a name. `what` names it in the error message."""
    if not isinstance(value, str):
        raise NgsiError(f"{what} is missing" if value is None else f"{what} must be a string")
    if not _IDENTIFIER.fullmatch(value):
        raise NgsiError(
            f"{what} is {value[:64]!r}; it must be 1 to 256 printable ASCII characters, "
            "without spaces and without & ? / # < > \" ' = ; ( )"
        )
    return value


def check_value(value: object, what: str, *, unrestricted: bool = False, depth: int = 0) -> None:
    """Check the nesting of a JSON value and, unless `unrestricted`, the characters of its strings."""
    if isinstance(value, str):
        if not unrestricted and (found := FORBIDDEN.search(value)):
            raise NgsiError(f"{what} contains the forbidden character {found[0]}; URL-encode it")
    elif isinstance(value, dict | list):
        if depth >= NESTING_MAX:
            raise NgsiError(f"{what} is nested more than {NESTING_MAX} levels deep", "ParseError")
        for item in [*value, *value.values()] if isinstance(value, dict) else value:
            check_value(item, what, unrestricted=unrestricted, depth=depth + 1)


def converted[T](value: Any, kind: type[T], what: str) -> T:
    """Convert decoded JSON to a typed structure. The error message names the field that does not fit."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise NgsiError(f"invalid {what}: {error}") from None


def normal_date(text: object) -> str | None:
    """Return an ISO 8601 date in UTC with milliseconds, or None if it is invalid. Such dates sort as strings."""
    if not isinstance(text, str) or not _DATE.fullmatch(text):
        return None
    try:
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is not None:
            moment = moment.astimezone(UTC).replace(tzinfo=None)
    except ValueError, OverflowError:
        return None
    return moment.isoformat(timespec="milliseconds") + "Z"


def date_at(unix_us: int) -> str:
    """Return a Unix time in the format of `normal_date`."""
    return iso_text(unix_us, "milliseconds")


def service_name(header: str) -> str:
    """Return the tenant that a `Fiware-Service` header names, in lower case. The default tenant is ""."""
    if not _SERVICE.fullmatch(header):
        raise NgsiError(f"Fiware-Service is {header[:64]!r}; it must be at most 50 letters, digits and underscores")
    return header.lower()


def service_paths(header: str) -> tuple[str, ...]:
    """Return the paths in a `Fiware-ServicePath` header, without trailing slashes."""
    paths = [path.strip() for path in header.split(",")] if header else []
    if len(paths) > PATHS_MAX:
        raise NgsiError(f"Fiware-ServicePath lists {len(paths)} paths, the limit is {PATHS_MAX}")
    for path in paths:
        if not path or not _PATH.fullmatch(path.removesuffix("/")):
            raise NgsiError(
                f"Fiware-ServicePath has the path {path[:64]!r}; a path starts with / and has at most 10 levels, "
                "each of 1 to 50 letters, digits and underscores"
            )
    return tuple(path.removesuffix("/") or "/" for path in paths)


def in_paths(path: str, wanted: tuple[str, ...]) -> bool:
    """Return whether an entity's service path is one of `wanted`, in which `/a/#` means `/a` and all paths below."""
    return not wanted or any(path == one or (one[-1] == "#" and f"{path}/".startswith(one[:-1])) for one in wanted)
