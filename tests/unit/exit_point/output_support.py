"""The helpers that `test_output.py` shares with other test modules."""

from typing import Any

import msgspec

from cluster.config import Config, OutputSettings, StoreSettings
from cluster.exit_point.machine import ExitPoint
from cluster.exit_point.marks import WrittenMarks
from cluster.exit_point.matched import rows_of
from cluster.messages import (
    COORDINATOR_PEER,
    MATCHER,
    Acknowledge,
    AppendOutput,
    Instruction,
    Message,
    OutputMarks,
    Peer,
    Received,
    Result,
    RoundEnded,
    Run,
    Send,
    client_key,
)
from tests.support.cluster.exit_point import run
from tests.support.cluster.views import view

ANN, BOB = client_key(0, 1), client_key(1, 2)
CONFIG = Config(output=OutputSettings(path="output"))
STORE_CONFIG = Config(output=OutputSettings(path="s3://city/matched"), store=StoreSettings("postgresql://db/city"))
VIEW = view(connection_points=range(2), matchers=range(2), exit_points=(0, 1))


class Bench:
    """Test harness for an exit point with matched output enabled. It records the instructions emitted."""

    def __init__(self, config: Config = CONFIG) -> None:
        self.machine = ExitPoint(0, 1, config)
        self.asked: list[Instruction] = []
        if config.output.path is not None:
            self.feed(OutputMarks(WrittenMarks()))
        self.feed(Received(COORDINATOR_PEER, VIEW.install()))

    def feed(self, event: Any) -> None:
        self.asked += self.machine.handle(event)

    def join(self, *messages: Result) -> None:
        for matcher, message in enumerate(messages):
            self.feed(Received(Peer(MATCHER, matcher), message))

    def told(self, peer: Peer, message: Message) -> None:
        self.feed(Received(peer, message))

    def take(self, kind: type) -> list[Any]:
        taken = [one for one in self.asked if isinstance(one, kind)]
        self.asked = [one for one in self.asked if not isinstance(one, kind)]
        return taken

    def sent(self, kind: type) -> list[Any]:
        return [one.message for one in self.asked if isinstance(one, Send) and isinstance(one.message, kind)]

    def acknowledged(self) -> list[Any]:
        self.feed(RoundEnded())
        return [one for message in self.sent(Acknowledge) for one in message.acknowledgements]


def stored(name: str = "p", first: int = 1, count: int = 1) -> Run:
    return msgspec.structs.replace(run(name, first, count), stored=True)


def written(append: AppendOutput) -> list[tuple[str, int, bytes, list[int]]]:
    return [
        (row.run.publisher, row.sequence, row.payload, list(row.subscriptions())) for row in rows_of(append.matched)
    ]
