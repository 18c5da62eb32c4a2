"""A fake cluster that accepts user updates, for tests of the commands and of `kittiwake up`."""

from cluster.admin import Admin, Question
from cluster.errors import KittiwakeError
from cluster.messages import CONNECTION_POINT, Answer, OperatorRequest, Peer, SessionOpened, Status, Users, UsersInForce
from cluster.users.document import decode
from tests.support.cluster.coordinator import Control, layers


class UserCluster:
    """A coordinator behind the request interface of `Admin`.

    away: whether it is unreachable. holds: whether its connection points confirm applying a users update.
    """

    def __init__(self, connection_points: int = 1) -> None:
        self.control = Control(layers(connection_points=connection_points)).serve()
        self.away = False
        self.holds = True
        self.admin = Admin(self._ask)

    async def _ask(self, question: Question) -> Answer | Status:
        if self.away:
            raise KittiwakeError("no answer")
        if not isinstance(question, OperatorRequest):
            return Status(b'{"sessions": %d}' % len(self.control.machine._shared.sessions))
        users = self.control.machine._shared.stored.users
        if self.holds and users is not None:
            for peer in self.control.running:
                if peer.layer == CONNECTION_POINT:
                    self.control.say(peer, UsersInForce(users.version))
        if question.command == "clients":  # no connection point is here to answer
            return Answer(b'{"clients": []}', "")
        return self.control.raw(question.command, question.arguments)

    def connect(self, client_id: str) -> None:
        """Log a client in."""
        self.control.say(Peer(CONNECTION_POINT, 0), SessionOpened(client_id, 1, 1))

    @property
    def users(self) -> set[str]:
        """Return the user names known to the coordinator, without those that are missing from the file."""
        users = self.control.machine._shared.stored.users
        assert isinstance(users, Users)
        return {name for name, one in decode(users.document).users.items() if one.role} if users.document else set()

    @property
    def failed(self) -> str:
        """Return the users-file error that was reported to the coordinator."""
        return self.control.machine._shared.users_failed
