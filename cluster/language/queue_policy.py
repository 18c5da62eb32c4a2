"""Queue policies: what happens to a subscription's notifications when the client cannot keep up.

    block                        apply backpressure to publishers; nothing is lost
    drop_oldest                  drop the oldest queued notification
    drop_newest                  drop notifications that arrive while the queue is full
    latest_per_key(attribute)    keep only the newest queued notification for each value of the attribute
    disconnect                   end the client's session

A policy is sent as this text, with the attribute name written as in a filter. The policies are implemented in
`connection_point/queue/`.

For latest_per_key, 1 and 1.0 are the same key, and publications without the attribute share one key. The newer
notification goes to the end of the queue, which preserves per-publisher order. "Newer" means accepted later by the
cluster, so a publication that is resent after a full cluster restart counts as newer than its first copy, even though
the SDK delivers only one of them.
"""

from typing import Final, NamedTuple, NewType

from cluster.errors import FilterError, PolicyError
from cluster.language.lexer import KEYWORDS, VALUE, tokens_of
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.printer import name_text

BLOCK: Final = "block"
DROP_OLDEST: Final = "drop_oldest"
DROP_NEWEST: Final = "drop_newest"
LATEST_PER_KEY: Final = "latest_per_key"
DISCONNECT: Final = "disconnect"

SPELLINGS = (BLOCK, DROP_OLDEST, DROP_NEWEST, f"{LATEST_PER_KEY}(attribute)", DISCONNECT)
LatestPerKey = NewType("LatestPerKey", str)


class Policy(NamedTuple):
    """A parsed queue policy. `attribute` is set only for latest_per_key."""

    name: str
    attribute: str | None = None

    @property
    def text(self) -> str:
        """The policy's wire format, which `policy_of` parses."""
        return self.name if self.attribute is None else f"{self.name}({name_text(self.attribute)})"


_PLAIN = {name: Policy(name) for name in (BLOCK, DROP_OLDEST, DROP_NEWEST, DISCONNECT)}


def latest_per_key(attribute: str) -> LatestPerKey:
    """Return the policy that keeps the newest notification for each value of the attribute, as text."""
    return LatestPerKey(Policy(LATEST_PER_KEY, attribute).text)


def policy_of(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> Policy:
    """Parse the text of a queue policy.

    Raises:
        PolicyError: The text is invalid. The error has the character offset and any exceeded limit.
    """
    plain = _PLAIN.get(text)
    if plain is not None:
        return plain
    name, opened, rest = text.partition("(")
    at = len(text) - len(rest)  # offset of `rest` in `text`
    name = name.strip(" \t\r\n")
    if name != LATEST_PER_KEY:
        if opened and name in _PLAIN:
            raise PolicyError(f"policy {name} takes no attribute", position=at - 1)
        raise PolicyError(f"policy {text[:32]!r}, known are {', '.join(SPELLINGS)}")
    if not opened:
        raise PolicyError(f"policy {name} needs its attribute: {name}(attribute)", position=len(text))
    try:
        tokens = tokens_of(rest, limits)
    except FilterError as error:
        offset = None if error.position is None else at + error.position
        raise PolicyError(f"policy {name}: {error.reason}", position=offset, limit=error.limit) from error
    attribute: str | None = None
    for expected_kind, (kind, value, place) in zip(("attribute", ")", "end"), tokens, strict=False):
        position = at + place
        if kind == "error":
            limit = tokens[-1][VALUE]  # the lexer's last token has the exceeded limit, or 0
            raise PolicyError(f"policy {name}: {value}", position=position, limit=int(limit) or None)
        if expected_kind == "attribute":
            if kind not in ("name", "quoted"):
                hint = f" (put a keyword in backticks: `{kind}`)" if kind in KEYWORDS else ""
                raise PolicyError(f"policy {name}: expected an attribute's name{hint}", position=position)
            attribute = str(value)
        elif kind != expected_kind:
            expected = "the end" if expected_kind == "end" else repr(expected_kind)
            raise PolicyError(f"policy {name}: expected {expected} after its attribute", position=position)
    assert attribute is not None, "three tokens, the first of them a name"
    return Policy(LATEST_PER_KEY, attribute)
