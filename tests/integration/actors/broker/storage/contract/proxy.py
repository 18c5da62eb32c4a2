"""A TCP proxy in front of PostgreSQL that can lose an answer, stop answering, or refuse connections."""

import contextlib
import socket
import threading
from urllib.parse import urlsplit

READY = b"Z\0\0\0\5I"
"""The last message of a transaction's answer: the server is idle, so it has committed or rolled back."""


class Proxy:
    """Forwards connections to the server of a PostgreSQL URL. `url` names the same database behind the proxy."""

    def __init__(self, url):
        parts = urlsplit(url)
        self._server = parts.hostname, parts.port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = url.replace(f":{parts.port}/", f":{self._listener.getsockname()[1]}/")
        self.lost = 0
        """The number of answers that were lost."""
        self._answers_until_loss = 0
        self._is_cut = False
        self._answering = threading.Event()
        self._answering.set()
        self._sockets = set()
        self._threads = []
        self._start(self._accept)

    def lose_answer(self, number=1):
        """Let the `number`th transaction from now commit, and close its connection before the answer arrives."""
        self._answers_until_loss = number

    @contextlib.contextmanager
    def cut(self):
        """Close all connections, and each new one, until the block ends."""
        self._is_cut = True
        _shut(*self._sockets)
        try:
            yield
        finally:
            self._is_cut = False

    @contextlib.contextmanager
    def silent(self):
        """Hold back all answers until the block ends, like a server that waits for its synchronous standby."""
        self._answering.clear()
        try:
            yield
        finally:
            self._answering.set()

    def close(self):
        _shut(self._listener)
        self._threads[0].join()
        _shut(*self._sockets)
        for thread in self._threads:
            thread.join()
        for one in (self._listener, *self._sockets):
            one.close()

    def _start(self, work, *arguments):
        self._threads.append(threading.Thread(target=work, args=arguments, daemon=True))
        self._threads[-1].start()

    def _accept(self):
        with contextlib.suppress(OSError):  # the listener was shut down
            while True:
                client, _ = self._listener.accept()
                if self._is_cut:
                    client.close()
                    continue
                server = socket.create_connection(self._server)
                self._sockets |= {client, server}
                for source, target in ((client, server), (server, client)):
                    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._start(self._forward, source, target, source is server)

    def _forward(self, source, target, are_answers):
        with contextlib.suppress(OSError):
            while (data := source.recv(1 << 16)) and not (are_answers and self._is_lost(data)):
                target.sendall(data)
        _shut(source, target)

    def _is_lost(self, data):
        self._answering.wait()
        if not (self._answers_until_loss and data.endswith(READY)):
            return False
        self._answers_until_loss -= 1
        self.lost += not self._answers_until_loss
        return not self._answers_until_loss


def _shut(*sockets):
    for one in sockets:
        with contextlib.suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)
