"""What a kept MQTT session stores besides subscriptions and notifications: packet identifiers in use, and the will."""

from __future__ import annotations

import msgspec


class SentMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A PUBLISH of QoS 1 or 2 that was sent to the client.

    position: of its notification in the session. copy: tells apart the PUBLISH packets of one notification.
    due:      the type of the packet that the client has to send next; 0 when the exchange is complete.
    """

    position: int
    copy: int
    due: int


class ReceivedMessage(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A PUBLISH of QoS 2 that came from the client, whose PUBREL has not come.

    instance, sequence: under which it was published. checksum: of topic and payload.
    is_acknowledged:    the cluster has acknowledged it. Noted only for a retained one.
    """

    instance: int
    sequence: int
    checksum: int
    is_acknowledged: bool = False


class DetachedPublication(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A publication that is not numbered with those of the client's present connection.

    key: its replacing key, or "". With `valid_for_ms` 0, what is valid under that key is withdrawn.
    """

    instance: int
    sequence: int
    payload: bytes
    valid_for_ms: int
    key: str


class GuestLogin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a token or the directory has granted to one login.

    role: "" if the file names the user's role.
    source: `tokens` or `hook`. terms: a digest of what that section of the file said then.
    """

    role: str
    source: str
    terms: bytes


class MqttState(msgspec.Struct, array_like=True):
    """sent, received: by packet identifier. will_delay_s: from the end of the connection to the will.

    guest: the login of whoever has left the will; None for a secret or a certificate, and without users.
    """

    sent: dict[int, SentMessage] = {}
    received: dict[int, ReceivedMessage] = {}
    will: DetachedPublication | None = None
    will_delay_s: int = 0
    guest: GuestLogin | None = None
