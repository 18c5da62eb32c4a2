"""Shortens MQTT client ids, which may have 65,535 bytes, to the length that the cluster allows."""

from hashlib import sha256
from typing import Final

CLIENT_ID_BYTES: Final = 128
"""Maximum length of a client id inside the cluster, including a user name of up to 64 bytes."""


def shortened(client_id: str, limit: int = CLIENT_ID_BYTES) -> str:
    """Return the client id, or its beginning and a hash if the id is not printable or longer than `limit` bytes."""
    encoded = client_id.encode()
    if len(encoded) <= limit and client_id.isprintable():
        return client_id
    beginning = "".join(filter(str.isprintable, encoded[:24].decode(errors="ignore")))
    return f"{beginning}~{sha256(encoded).hexdigest()[:32]}"
