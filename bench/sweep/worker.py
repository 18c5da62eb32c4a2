"""Runs the benchmark for one cluster size in a subprocess.

The subprocess imports `bench` from this checkout, and the broker from the checkout being measured. It reads its trial
and then one empty line for each round. It answers each line with a line of JSON.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from bench.sweep.clients import Load, SweepError
from bench.sweep.trial import Round, Trial

ROOT = Path(__file__).resolve().parents[2]
_START = (
    "import sys; sys.path[0] = sys.argv[1]; import bench; sys.path[0] = sys.argv[2]; "
    "from bench.sweep.worker import serve; serve(sys.argv[3])"
)


class Worker:
    """The parent's handle on a worker process. `load` is the path of a file with the encoded Load."""

    def __init__(self, trial: Trial, checkout: Path, load: Path) -> None:
        self._name = f"{trial.size.name} of {checkout}"
        command = [sys.executable, "-c", _START, str(ROOT), str(checkout), str(load)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._is_ready = False
        self._request(msgspec.json.encode(trial))

    def wait(self) -> None:
        """Return when the cluster is ready. Raises SweepError."""
        if not self._is_ready:
            self._reply()
            self._is_ready = True

    def round(self) -> Round:
        self._request(b"")
        result = self._reply()
        assert result is not None, "a round has a result"
        return result

    def close(self) -> None:
        self._process.communicate()

    def _request(self, line: bytes) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `_reply` reports a dead worker
            self._process.stdin.write(line + b"\n")
            self._process.stdin.flush()

    def _reply(self) -> Round | None:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        reply: Round | str | None = msgspec.json.decode(line, type=Round | str | None) if line else "the worker failed"
        if isinstance(reply, str):
            raise SweepError(f"{self._name}: {reply}")
        return reply


def serve(load_path: str) -> None:
    """Run the worker's main loop until standard input is closed."""
    from bench.sweep.processes import ProcessCluster
    from bench.sweep.projected import ProjectedCluster
    from bench.sweep.shells import prepare_process
    from cluster.index import warm

    def reply(value: Round | str | None) -> None:
        print(msgspec.json.encode(value).decode(), flush=True)

    trial = msgspec.json.decode(sys.stdin.readline(), type=Trial)
    load = msgspec.msgpack.decode(Path(load_path).read_bytes(), type=Load)
    warm()
    prepare_process()
    kind = ProjectedCluster if trial.method == "projected" else ProcessCluster
    try:
        with tempfile.TemporaryDirectory() as directory, contextlib.closing(kind(trial, load, directory)) as cluster:
            reply(None)
            while sys.stdin.readline():
                reply(cluster.round())
    except SweepError as error:
        reply(str(error))
