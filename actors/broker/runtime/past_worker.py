"""Reads the matched output for a connection point's subscriptions, in a subprocess that starts with the first read."""

import sys
from collections.abc import Callable
from importlib.abc import MetaPathFinder
from typing import TYPE_CHECKING, NamedTuple

from actors.broker.runtime.filter_worker import Worker
from cluster.config import Config
from cluster.messages import PastRead, ReadPast

if TYPE_CHECKING:
    from cluster.output.past import PastReader

_readers: list[PastReader] = []
"""In the subprocess, the reader, once the output has been opened."""


class _WithoutPandas(MetaPathFinder):
    """Hides pandas from pyarrow, which would import it when it first converts a value: half a second and 50 MB."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> None:
        if fullname == "pandas":
            raise ModuleNotFoundError(fullname)


class _ReadTask(NamedTuple):
    config: Config
    request: ReadPast

    def run(self) -> PastRead:
        if not isinstance(sys.meta_path[0], _WithoutPandas):
            sys.meta_path.insert(0, _WithoutPandas())
        from actors.broker.storage.output_storage import output_places
        from cluster.output.errors import OutputError
        from cluster.output.past import PastReader

        if not _readers:
            try:
                _readers.append(PastReader(output_places(self.config)[0]))
            except OutputError as error:
                return PastRead(self.request.reader, error=str(error))
        return _readers[0].read(self.request)


class PastWorker:
    """Executes ReadPast instructions in order, and passes each result to `emit` from a thread."""

    def __init__(self, config: Config, emit: Callable[[PastRead], None]) -> None:
        self._config = config
        self._emit = emit
        self._worker = Worker("reading the matched output")

    def read(self, request: ReadPast) -> None:
        failure = PastRead(request.reader, error="the reading process has failed; see the broker's log")
        self._worker.submit(_ReadTask(self._config, request), lambda result: self._emit(result or failure))

    def close(self) -> None:
        self._worker.close()
