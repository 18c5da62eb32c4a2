"""Opens and fills the stores and users files of storage tests."""

from contextlib import closing
from pathlib import Path

from actors.broker.storage.dead_letter_files import DeadLetters, dead_letters_path
from actors.broker.storage.postgres import Postgres
from actors.broker.storage.session_store import SessionStore, sessions_path
from actors.broker.storage.users_file import write_users
from actors.tools.commands.top import snapshot
from cluster.config import Config, StoreSettings
from cluster.coordinator.stored_state import Operation, StoredState, encode_operation
from cluster.messages import CONNECTION_POINT, Install, Member, Peer
from tests.support.metrics.verdict import waiting_lines

HOME = Peer(CONNECTION_POINT, 0)


async def shown(cluster):
    return waiting_lines((await snapshot(cluster.admin)).status)


def connect(url, name="a-city"):
    return closing(Postgres(Config(name=name, store=StoreSettings(url))))


def insert(number):
    return "INSERT INTO numbers VALUES (%s)", (number,)


def numbers(postgres):
    return [n for (n,) in postgres.run(("SELECT n FROM numbers ORDER BY n", ()))]


def opened(directory: Path, limit_bytes: int = 1 << 20) -> SessionStore:
    return SessionStore(sessions_path(directory, 3), DeadLetters(dead_letters_path(directory, 3), limit_bytes))


MEMORY = StoredState(
    epoch=7,
    view=Install(6, [Member("matcher", 0, 3, "127.0.0.1", 4000)], b"\x00\x00" * 4096),
    wanted={"matcher": [0, 2]},
    strategy="all_at_once",
    operation=2,
    incarnation=9,
    leaving=[Member("matcher", 1, 4, "127.0.0.1", 4001)],
)


def operation(number: int, **values: object) -> tuple[int, bytes]:
    made = Operation(number, {"matcher": [0]}, "waves", 5, 1000, **values)  # type: ignore[arg-type]
    return number, encode_operation(made)


ROLES = "roles: {operator: {publish: all, receive: all}}\n"


def text_with(*names: str) -> str:
    """Return a file with these users."""
    return (
        ROLES
        + "users:\n"
        + "".join(f'  {name}: {{role: operator, secrets: ["sha256:{"0" * 64}"]}}\n' for name in names)
    )


def with_tokens(path, issuer="i"):
    """Write a users file that refers to token keys; return the path of the key file."""
    write_users(path, text_with("anna") + f"tokens: {{issuer: {issuer}, audience: a, keys: jwks.json}}\n")
    return path.with_name("jwks.json")
