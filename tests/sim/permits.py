"""Simulates users with changing receive permissions, and checks that no forbidden notification is sent.

Each client id is a user with its own role. `checker.py` uses the same permission history to check complete sessions.
Publish permissions and rate limits stay fixed, and each publication is tagged with its user's name.
"""

import random
from typing import TYPE_CHECKING

import msgpack
import msgspec

from cluster.messages import Answer, OperatorRequest, Peer
from cluster.users.document import UNLIMITED, Role, User, UsersDocument, encode
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame
from tests.sim.checker import is_true
from tests.sim.client import NEVER, Publication, State, require

if TYPE_CHECKING:
    from tests.sim.world import Wire, World

RECEIVES = ("all", "a <= 6", "a > 1 or b > 4", "station != 'Retiro' or a > 5", "missing b or b >= 2", "a in (2, 3, 5)")
"""Receive filters for roles. They match most publications, so that many notifications are required."""
PUBLISHES = "a != 4 or b < 5"
"""The publish filter of every role, except for the SDK clients in `programs.py`, which expect no rejections."""
RATES = (None, 50, 500)
"""Rate limits, in publications per second."""


class Permits:
    """Changes the clients' receive permissions during a run.

    of: The permission history by client id, newest last. The filter is None while the user is disabled.
    _receives: The receive filter of each client id's role.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"users of {world.seed}")
        self.of: dict[str, list[State]] = {}
        self._receives: dict[str, str] = {}
        self._document = b""
        self._is_known = False  # the coordinator has confirmed the current users document
        self._readers: dict[int, FrameReader] = {}

    @property
    def _restricted(self) -> set[str]:
        """The users whose publications must match PUBLISHES."""
        return {client.client_id for client in self._world.clients}

    def add(self, client_id: str) -> list[State]:
        """Return a client's permission history, choosing a first permission if the client is new."""
        if client_id not in self.of:
            self._receives[client_id] = self._rng.choice(RECEIVES)
            self.of[client_id] = [State(self._receives[client_id], 0, 0)]
        return self.of[client_id]

    def has_default_stall(self, client_id: str) -> bool:
        """Return whether a client's role lacks `stall_ms`. The others, and the programs' roles, let `block` block."""
        return list(self.of).index(client_id) % 2 == 0

    def change(self) -> None:
        """Change the receive permission of one or more clients, or disable or re-enable a user."""
        if self._rng.random() < 0.25:
            name = self._rng.choice(sorted(self.of))
            self._permit(name, self._receives[name] if self._is_disabled(name) else None)
            self.tell()
            return
        for name in self._rng.sample(sorted(self.of), self._rng.choice((1, 1, 2))):
            self._receives[name] = self._rng.choice(RECEIVES)
            if not self._is_disabled(name):
                self._permit(name, self._receives[name])
        self.tell()

    def _permit(self, name: str, receives: str | None) -> None:
        stamp = self._world.note(f"{name} received {self.of[name][-1].filter!r}, and is to receive {receives!r}")
        self.of[name].append(State(receives, stamp))

    def _is_disabled(self, name: str) -> bool:
        return self.of[name][-1].filter is None

    def heal(self) -> None:
        """Re-enable all disabled users."""
        for name in self.of:
            if self._is_disabled(name):
                self._permit(name, self._receives[name])
        self.tell()

    def tell(self) -> None:
        """Send the current users document to the coordinator."""
        stall_ms = self._world.plan.config.flow.stall_ms
        roles = {
            name: Role(
                set={"by": "{user}"},
                publish=PUBLISHES if name in self._restricted else "all",
                receive=self._receives[name],
                limits=msgspec.structs.replace(
                    UNLIMITED,
                    stall_ms=None if name in self._restricted and self.has_default_stall(name) else stall_ms,
                    publications_per_s=RATES[place % len(RATES)],
                ),
            )
            for place, name in enumerate(self.of)
        }
        users = {name: User(role=name, certificate=name, disabled=self._is_disabled(name)) for name in self.of}
        self._document = encode(UsersDocument(roles, users))
        self._is_known = False
        self.look()

    def publish(self, publication: Publication) -> bytes:
        """Return a publication's bytes as subscribers will receive them; clear its attributes if it is forbidden."""
        name = publication.publisher.client_id
        if name in self._restricted and not is_true(PUBLISHES, publication):
            publication.attributes = None
        if publication.attributes is None:
            return publication.packed
        return msgpack.packb(publication.attributes | {"by": name})

    def look(self) -> None:
        """Record which permissions are in force cluster-wide, and resend the users document if it is unconfirmed."""
        arguments = {} if self._is_known else {"document": self._document}
        answer = self._world.assembly.request(OperatorRequest("users", msgspec.json.encode(arguments)))
        if answer is None:
            self._is_known = False  # the coordinator has crashed
            return
        assert isinstance(answer, Answer), "a request is answered otherwise"
        require(not answer.error, f"the users are refused: {answer.error}")
        self._is_known = True
        if msgspec.json.decode(answer.document)["waiting"]:
            return
        for name, own in self.of.items():
            for permit in own:
                if permit.done == NEVER:
                    permit.done = self._world.note(f"what {name} receives is in force")

    @property
    def at_rest(self) -> bool:
        """Whether every permission change has taken effect."""
        return all(own[-1].done != NEVER for own in self.of.values())

    def check_written(self, peer: Peer, wire: Wire, data: bytes) -> None:
        """Check bytes sent to a client against the permissions its connection point knows. Raises Violation."""
        if wire.client is None:
            return
        client_id = wire.client.client_id
        document = self._world.connection_point(peer.slot).parts.gate._document
        user = document.users[client_id]
        receive = document.roles[user.role].receive
        for body in self._readers.setdefault(wire.number, FrameReader(1 << 26)).feed(data):
            frame = decode_server_frame(body)
            if not isinstance(frame, frames.Notify | frames.NotifyValid):
                continue
            require(not user.disabled, f"{client_id} is disabled, and is sent {type(frame).__name__}")
            at = 0
            for place in range(0, len(frame.lengths), 4):
                length = int.from_bytes(frame.lengths[place : place + 4], "little")
                publication = self._world.published(frame.payload[at : at + length])
                at += length
                require(
                    is_true(receive, publication),
                    f"{client_id} may receive {receive!r}, and is sent #{publication.number} {publication.attributes}",
                )
