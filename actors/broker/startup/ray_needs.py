"""Lists what a private Ray instance needs in order to start another process. Only a restart repairs any of it."""

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from actors.broker.process.release import check_package
from actors.broker.runtime.file_watch import NeededFiles
from actors.broker.startup.ray_folder import SOCKETS
from cluster.errors import KittiwakeError


def ray_needs(folder: Path) -> Iterator[NeededFiles]:
    """Yield the needs of the instance with this temporary folder. Ray must have been imported."""
    sockets = [str(folder / one) for one in SOCKETS]
    yield NeededFiles("Ray's folder", sockets, partial(_check_sockets, sockets))
    yield NeededFiles("Ray's installation", sys.path, partial(check_package, "Ray", sys.modules["ray"].__version__))


def _check_sockets(sockets: list[str]) -> None:
    for path in sockets:
        if not Path(path).is_socket():
            raise KittiwakeError(f"{path} has been deleted; restart the broker")
