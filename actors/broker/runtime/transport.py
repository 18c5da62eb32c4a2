"""The TCP protocol between two cluster processes: a handshake, followed by the frames of `cluster.wire.lane`.

Each frame is a little-endian uint32 length and a body. The first four frames are the handshake, in which both ends
prove that they know the cluster's secret without sending it:

    dialler  -> Call(layer, slot, incarnation, target, nonce)
    listener -> Challenge(incarnation, nonce, proof)      proof: HMAC-SHA256 over both nonces and both identities
    dialler  -> CallerProof(proof, received)              received: the last lane sequence received, for resuming
    listener -> LaneReady(received)                       or REFUSED, if the dialler has been replaced

An unauthenticated peer can make the process buffer at most one 4 kB frame for 5 s. Encryption is the job of
`lane_sockets.py`.
"""

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from actors.broker.listener.pausable import Pausable
from cluster.errors import CodecError
from cluster.messages import Peer
from cluster.wire.codec import FrameReader, decode

HANDSHAKE_BYTES = 4096
HANDSHAKE_S = 5.0
FRAME_BYTES = 256 << 20
"""Sanity limit on the frame size. The largest real frame is one batch with its matches."""
NONCE_BYTES = 32
REFUSED = -1


class Identity(NamedTuple):
    layer: str
    slot: int
    incarnation: int

    @property
    def peer(self) -> Peer:
        """The part of the identity that stays the same across restarts: the layer and the slot number."""
        return Peer(self.layer, self.slot)


class Call(msgspec.Struct, array_like=True, frozen=True):
    """The first handshake message, which identifies the connecting process and the process that it wants to reach.

    A `target_incarnation` of 0 accepts the target however often it has restarted.
    """

    layer: str
    slot: int
    incarnation: int
    target_layer: str
    target_slot: int
    target_incarnation: int
    nonce: bytes
    listens_at: tuple[str, int] | None = None
    """Set by a new coordinator that calls only to announce its address."""


class Challenge(msgspec.Struct, array_like=True, frozen=True):
    """The second handshake message: the listener's proof that it knows the cluster secret, and a nonce."""

    incarnation: int
    nonce: bytes
    proof: bytes


class CallerProof(msgspec.Struct, array_like=True, frozen=True):
    """The third handshake message, in which the connecting process proves that it knows the cluster secret.

    `received` is the sequence number of the last message that it has received.
    """

    proof: bytes
    received: int


class LaneReady(msgspec.Struct, array_like=True, frozen=True):
    """The last handshake message, with the sequence number of the last message that the listener has received."""

    received: int


_encode = msgspec.msgpack.Encoder().encode
_call = msgspec.msgpack.Decoder(Call)
_challenge = msgspec.msgpack.Decoder(Challenge)
_answer = msgspec.msgpack.Decoder(CallerProof)
_ready = msgspec.msgpack.Decoder(LaneReady)


def proof(secret: bytes, side: str, caller: Identity, listener: Identity, nonces: tuple[bytes, bytes]) -> bytes:
    """Return the HMAC that proves one side's knowledge of the secret, valid for this handshake only."""
    text = _encode((side, caller, listener, nonces))
    return hmac.digest(secret, text, hashlib.sha256)


def framed(body: bytes) -> bytes:
    return len(body).to_bytes(4, "little") + body


class LaneProtocol(Pausable, asyncio.Protocol):
    """Either end of the TCP connection that carries a link (lane) between two cluster processes.

    Args:
        target: The peer to dial, or None for the listening end.
        received: Returns the last lane sequence received from a peer, or None to reject the peer.
        up: Called after the handshake with the peer's identity and the last sequence that it has received.
        frames: Called with the bodies of complete lane frames.
        down: Called with the reason when the connection closes, even if the handshake never completed.
        listens_at: The address that a dialling coordinator announces.
    """

    def __init__(
        self,
        own: Identity,
        secret: bytes,
        *,
        target: Identity | None,
        received: Callable[[Identity], int | None] = lambda _: 0,
        up: Callable[[LaneProtocol, Identity, int], None] = lambda *_: None,
        frames: Callable[[LaneProtocol, list[bytes]], None] = lambda *_: None,
        down: Callable[[LaneProtocol, str], None],
        listens_at: tuple[str, int] | None = None,
    ) -> None:
        self.listens_at = listens_at
        self.refused_by: Identity | None = None
        """The listener, if it has authenticated this process and refused it as replaced."""
        self._own = own
        self._secret = secret
        self._target = target
        self._received = received
        self._up = up
        self._frames = frames
        self._down = down
        self._reader = FrameReader(HANDSHAKE_BYTES)
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._other: Identity | None = None  # the peer, once its Call or Challenge has arrived
        self._other_nonce = b""
        self._answered = False  # on the listener: whether a valid CallerProof has arrived
        self._open = False  # whether the handshake is complete, and the connection is still up
        self._deadline: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._reason = "closed by the peer"

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._deadline = asyncio.get_running_loop().call_later(HANDSHAKE_S, self.abort, "no handshake in time")
        if self._target is not None:
            transport.write(framed(_encode(Call(*self._own, *self._target, self._nonce, self.listens_at))))

    def data_received(self, data: bytes) -> None:
        """Advance the handshake, and pass the complete frames that follow it to the `frames` callback."""
        try:
            bodies = self._reader.feed(data)
            while bodies and not self._open:
                self._handshake(bodies.pop(0))
            # The listener's first lane frames may arrive in the same read as its LaneReady.
            if bodies:
                self._frames(self, bodies)
        except CodecError as error:
            self.abort(str(error))

    def connection_lost(self, exc: Exception | None) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._open = False
        self._down(self, self._reason if exc is None else str(exc))

    def abort(self, reason: str) -> None:
        self._reason = reason
        self._open = False
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        """Close the connection once the write buffer is flushed."""
        if self._transport is not None:
            self._transport.close()

    def write(self, pieces: list[bytes]) -> None:
        """Write encoded frames, as returned by `Lane.poll`, to the peer's socket."""
        assert self._transport is not None, "written before the connection"
        # Copying into one buffer is cheap, and many small writes take twice as long.
        self._transport.write(b"".join(pieces))

    def _handshake(self, body: bytes) -> None:
        is_listener = self._target is None
        if is_listener and self._other is None:
            self._called(decode(_call, body))
        elif is_listener and not self._answered:
            self._proved(decode(_answer, body))
        elif is_listener:
            raise CodecError(self._reason)  # a refused dialler has sent more
        elif self._other is None:
            self._challenged(decode(_challenge, body))
        elif (received := decode(_ready, body).received) == REFUSED:
            self.refused_by = self._other
            raise CodecError(f"refused by {self._other.peer}")
        else:
            self._ready(received)

    def _write(self, message: msgspec.Struct) -> None:
        assert self._transport is not None, "written before the connection"
        self._transport.write(framed(_encode(message)))

    def _proof(self, side: str) -> bytes:
        assert self._other is not None, "a proof before both names are known"
        if self._target is None:
            return proof(self._secret, side, self._other, self._own, (self._other_nonce, self._nonce))
        return proof(self._secret, side, self._own, self._other, (self._nonce, self._other_nonce))

    def _called(self, call: Call) -> None:
        is_own_slot = (call.target_layer, call.target_slot) == (self._own.layer, self._own.slot)
        if not is_own_slot or call.target_incarnation not in (0, self._own.incarnation):
            raise CodecError(f"a call for {call.target_layer} {call.target_slot}, this is {self._own}")
        if len(call.nonce) != NONCE_BYTES:
            raise CodecError(f"a nonce of {len(call.nonce)} bytes")
        self._other = Identity(call.layer, call.slot, call.incarnation)
        self._other_nonce = call.nonce
        self.listens_at = call.listens_at
        self._write(Challenge(self._own.incarnation, self._nonce, self._proof("listener")))

    def _challenged(self, challenge: Challenge) -> None:
        assert self._target is not None, "only a dialler is challenged"
        self._other = self._target._replace(incarnation=challenge.incarnation)
        self._other_nonce = challenge.nonce
        if not hmac.compare_digest(challenge.proof, self._proof("listener")):
            raise CodecError("the listener does not know the cluster's secret")
        self._reader.limit = FRAME_BYTES
        received = self._received(self._other)
        if received is None:
            raise CodecError(f"{self._other} is fenced")
        self._write(CallerProof(self._proof("dialler"), received))

    def _proved(self, answer: CallerProof) -> None:
        assert self._other is not None, "an answer before the call"
        if not hmac.compare_digest(answer.proof, self._proof("dialler")):
            raise CodecError("the caller does not know the cluster's secret")
        self._answered = True
        received = self._received(self._other)
        if received is None:
            self._reason = f"{self._other} is fenced"
            self._write(LaneReady(REFUSED))
            self.close()
            return
        self._write(LaneReady(received))
        self._ready(answer.received)

    def _ready(self, peer_received: int) -> None:
        assert self._other is not None, "ready before both names are known"
        if self._deadline is not None:
            self._deadline.cancel()
        self._reader.limit = FRAME_BYTES
        self._open = True
        self._up(self, self._other, peer_received)
