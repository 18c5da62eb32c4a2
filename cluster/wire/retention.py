"""Let an uplink see which publications are retained, and when a retained one is withdrawn (`valid.forwarded`).

An MQTT message shows both in its content. To other publications, the connection points add a mark.
Like the key attributes of a condition's result (`results.py`), the mark is text in the content attribute that is no
valid content, so every reader removes it, including released SDKs.

Two notices report a withdrawal. Both are addressed like the result of a shared rule: only a filter that requires the
hidden SHARED_ATTRIBUTE receives them, so no ordinary subscriber, rule or sink does.

* A *withdrawal notice* names only a key. It is published even if nothing was removed, so a request that is repeated
  after a crash still reaches the uplink. No role can test it, so only users who may receive everything get it.
* A *removal notice* has exactly the attributes of the removed publication, which an empty MQTT message lacks too.
  A role or a filter therefore admits the notice only if it admits the publication.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from cluster.wire.content import CONTENT
from cluster.wire.results import PER_SEPARATOR, PUBLISHER_PREFIX, SHARED_ATTRIBUTE, SHARED_PREFIX

WITHDRAWN: Final = "$withdrawn"  # the value of SHARED_ATTRIBUTE in a withdrawal notice
WITHDRAWALS: Final = PUBLISHER_PREFIX + SHARED_PREFIX + WITHDRAWN  # its publisher
WITHDRAWALS_FILTER: Final = f'`{SHARED_ATTRIBUTE}` == "{WITHDRAWN}"'
WITHDRAWN_BY: Final = "client"  # its attribute with the id of the withdrawing client
REMOVED: Final = "$removed"  # starts the value of SHARED_ATTRIBUTE in a removal notice
REMOVALS: Final = PUBLISHER_PREFIX + SHARED_PREFIX + REMOVED  # its publisher
REMOVALS_FILTER: Final = f'`{SHARED_ATTRIBUTE}` starts_with "{REMOVED}"'
_MARK: Final = "\r"  # followed by `valid_for_ms`, a space and the key

_decode = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.msgpack.Encoder().encode


def marked(publication: bytes, valid_for_ms: int, key: str, *, attributes_max: int, string_bytes: int) -> bytes:
    """Return a retained message with its mark, or unchanged if it has a content, is malformed or has no space."""
    try:
        attributes = _decode(publication)
        text = msgspec.msgpack.decode(attributes.pop(CONTENT), type=str) if CONTENT in attributes else PER_SEPARATOR
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return publication
    # The key is in hexadecimal, because permissions search the text before it for names.
    text = f"{text}{_MARK}{valid_for_ms} {key.encode().hex()}"
    if not text.startswith(PER_SEPARATOR) or len(attributes) >= attributes_max or len(text.encode()) > string_bytes:
        return publication
    return _encode({CONTENT: text, **attributes})


def retention_of(attributes: Mapping[str, Any]) -> tuple[str, int]:
    """Return the key and the `valid_for_ms` in a publication's mark, or ("", 0) if it has none."""
    text = attributes.get(CONTENT)
    if type(text) is not str or not text.startswith(PER_SEPARATOR) or _MARK not in text:
        return "", 0
    valid_for_ms, _, key = text.rpartition(_MARK)[2].partition(" ")
    try:
        return bytes.fromhex(key).decode(), min(max(int(valid_for_ms), 0), (1 << 63) - 1)
    except ValueError:
        return "", 0


def withdrawal_notice(key: str, client_id: str) -> bytes:
    """Return the publication that reports that a client has withdrawn a key."""
    mark = f"{PER_SEPARATOR}{_MARK}0 {key.encode().hex()}"
    return _encode({CONTENT: mark, SHARED_ATTRIBUTE: WITHDRAWN, WITHDRAWN_BY: client_id})


def removal_notice(key: str, origin: tuple[str, int, int], publication: bytes) -> bytes:
    """Return the notice that a well-formed retained message was removed. `key` is "" if it had none.

    The notice has no more attributes than the publication if that has a content or a mark, as an uplink requires.
    """
    attributes = {name: value for name, value in _decode(publication).items() if not name.startswith(CONTENT)}
    return _encode({**attributes, SHARED_ATTRIBUTE: REMOVED + msgspec.json.encode((key, *origin)).decode()})


def take_removal(attributes: dict[str, Any]) -> tuple[str, str, int, int]:
    """Leave only the removed publication's attributes in a notice. Return its key, publisher, instance and sequence."""
    return msgspec.json.decode(attributes.pop(SHARED_ATTRIBUTE).removeprefix(REMOVED), type=tuple[str, str, int, int])
