"""Runs the slow login checks of a connection point.

Passwords are hashed on dedicated threads. An external user directory is queried over HTTP; see
`cluster/users/directory.py` for the protocol.
"""

import asyncio
import contextlib
import importlib
import logging
import os
import ssl
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from typing import Any

import msgspec

from actors.broker.process.priority import give_way
from actors.broker.process.tasks import Tasks
from cluster.helpers.resources import usable_cores, usable_memory
from cluster.helpers.tls import client_context
from cluster.messages import Authenticated
from cluster.users.directory import ANSWER_BYTES, DirectoryAnswer, Hook, certificates_in, read_answer
from cluster.users.gate import DirectoryCheck, LoginRequest

NICENESS = 5
"""Niceness of the hashing threads, so that connected clients take priority over logins."""
MEMORY_PER_THREAD = 512 << 20
"""A hash takes 32 MB, so hashing uses at most a sixteenth of the memory."""
DIRECTORY_S = 2.0

log = logging.getLogger("kittiwake")


def hashing_threads() -> int:
    return max(1, int(min(usable_cores()[0], usable_memory()[0] / MEMORY_PER_THREAD)))


class Authenticator:
    """Checks client logins in the background, and reports each result to the state machine as an Authenticated event.

    Up to `threads` passwords are checked at a time. Directory requests run concurrently.
    """

    def __init__(self, emit: Callable[[Authenticated], None]) -> None:
        """`emit` receives each result, and is called from both the hashing threads and the event loop."""
        self._emit = emit
        self.threads = hashing_threads()
        self._hashing = ThreadPoolExecutor(self.threads, "authenticating", initializer=_lower_priority)
        self._requests = Tasks()

    def check(self, connection: int, check: Any) -> None:
        """Start a login check in the background."""
        if isinstance(check, DirectoryCheck):
            self._requests.start(self._ask(connection, check))
        else:
            self._hashing.submit(self._hash, connection, check)

    def _hash(self, connection: int, check: Any) -> None:
        try:
            result = check.run()
        except Exception as error:  # for example MemoryError
            log.error("a login could not be checked, and is refused", exc_info=error)
            result = None
        self._emit(Authenticated(connection, result))

    async def _ask(self, connection: int, check: DirectoryCheck) -> None:
        try:
            answer = await ask_directory(check.hook, check.request)
        except Exception as error:  # always reply, or the login would hold its check slot forever
            log.error("the user directory could not be queried", exc_info=error)
            answer = DirectoryAnswer(failure=type(error).__name__)
        self._emit(Authenticated(connection, answer))

    def close(self) -> None:
        self._hashing.shutdown(wait=False, cancel_futures=True)
        self._requests.cancel()


def _lower_priority() -> None:
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)
    give_way()


async def ask_directory(hook: Hook, request: LoginRequest) -> DirectoryAnswer:
    """Send a login to the user directory and return its answer, or the reason why there is none.

    The whole exchange may take DIRECTORY_S, and at most ANSWER_BYTES of the response body are read. Redirects are not
    followed, and proxy settings in the environment are ignored.
    """
    # Only clusters with a directory need aiohttp. Importing it on the event loop would stall all clients.
    await asyncio.to_thread(importlib.import_module, "aiohttp")
    import aiohttp

    login = {name: getattr(request, name) for name in ("user", "password", "client_id", "address")}
    headers = {"Content-Type": "application/json", "Accept-Encoding": "identity"}
    if hook.token is not None:
        headers["Authorization"] = f"Bearer {hook.token}"
    try:
        tls = _context(hook.ca) if hook.url.lower().startswith("https:") else True
        async with (
            asyncio.timeout(DIRECTORY_S),
            aiohttp.ClientSession(headers=headers, auto_decompress=False) as session,
            session.post(hook.url, data=msgspec.json.encode(login), ssl=tls, allow_redirects=False) as response,
        ):
            try:
                body = await response.content.readexactly(ANSWER_BYTES + 1)
            except asyncio.IncompleteReadError as whole:
                body = whole.partial
            return read_answer(response.status, body)
    except TimeoutError:
        return DirectoryAnswer(failure=f"no response within {DIRECTORY_S:g} s")
    except aiohttp.ClientResponseError as error:  # its full text includes the URL, whose query may hold a secret
        return DirectoryAnswer(failure=" ".join(error.message.split()))
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return DirectoryAnswer(failure=str(error) or type(error).__name__)


@lru_cache(maxsize=4)
def _context(ca: str | None) -> ssl.SSLContext:
    """Return a TLS context that trusts the certificates in `ca`, or with None the system's. Raises ValueError."""
    if ca is None:
        return client_context()
    if not (certificates := certificates_in(ca)):
        raise ValueError("hook.ca has no certificate")
    return client_context(cadata=certificates)
