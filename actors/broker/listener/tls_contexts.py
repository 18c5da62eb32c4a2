"""Chooses a port's TLS settings for each client, so that handshakes cost the broker little time and devices few bytes.

Key exchange: OpenSSL accepts whichever key a TLS 1.3 client has sent, however slow. Such a client gets a context that
knows only P-256, which asks it for another key. That takes one more round trip.

Resumption: the TLS 1.3 tickets of all connection points share a key, because a returning device reaches any of them.
A TLS 1.2 ticket contains the secrets of its connection, so its key is random and never leaves the process. Both keys
change daily. A port that verifies client certificates resumes no session, because that would skip the check.
"""

import _ssl
import contextlib
import ctypes
import functools
import hashlib
import secrets
import ssl
import sys
import time
from collections.abc import Callable
from enum import Enum, auto
from itertools import product

from cluster.wire.client_hello import P_256, read_hello

DAY_S = 86_400
_SET_TICKET_KEYS, _TICKET_KEY_BYTES = 59, 80  # SSL_CTRL_SET_TLSEXT_TICKET_KEYS, and the size of its argument
_SET_CACHE_MODE, _CACHE_OFF = 44, 0  # SSL_CTRL_SET_SESS_CACHE_MODE, SSL_SESS_CACHE_OFF
_SET_MODE, _NO_AUTO_CHAIN = 33, 8  # SSL_CTRL_MODE, SSL_MODE_NO_AUTO_CHAIN


class Tickets(Enum):
    NONE = auto()
    OWN_KEY = auto()
    SHARED_KEY = auto()


class TlsContexts:
    """The contexts of one certificate. Only the handshake thread may call `choose`.

    Args:
        default: The context without tickets, and with the host's key exchanges.
        load: Returns another context like it.
        secret: The source of the shared ticket keys, or empty to use only `default`.
        resumes: Whether tickets are wanted.
    """

    def __init__(
        self, default: ssl.SSLContext, load: Callable[[], ssl.SSLContext], secret: bytes, *, resumes: bool = True
    ) -> None:
        self.default = default
        self._secret = secret
        self._day = 0  # the one whose ticket keys are set
        self._checks_clients = default.verify_mode != ssl.CERT_NONE
        self._kinds = [Tickets.NONE]
        if secret and resumes and not self._checks_clients:  # a key for TLS 1.2 must not last
            self._kinds += [Tickets.SHARED_KEY, Tickets.OWN_KEY] if openssl() else [Tickets.SHARED_KEY]
        self._may_use_p_256 = bool(secret) and _host_allows_p_256()
        self._contexts: dict[tuple[Tickets, bool], ssl.SSLContext] = {}  # the flag is for P-256
        for tickets, uses_p_256 in product(self._kinds, {False, self._may_use_p_256}):
            is_default = tickets is Tickets.NONE and not uses_p_256
            context = self._contexts[tickets, uses_p_256] = default if is_default else load()
            if uses_p_256:
                context.set_ecdh_curve("prime256v1")
            if self._checks_clients and (library := openssl()):  # TLS 1.2 can also resume by a session ID
                library.SSL_CTX_ctrl(pointer_of(context), _SET_CACHE_MODE, ctypes.c_long(_CACHE_OFF), None)
            elif library := openssl():  # without `client_ca`, each handshake would search an empty store for a chain
                library.SSL_CTX_ctrl(pointer_of(context), _SET_MODE, ctypes.c_long(_NO_AUTO_CHAIN), None)
            if tickets is not Tickets.NONE:
                context.options &= ~ssl.OP_NO_TICKET
                context.num_tickets = 1

    def __contains__(self, context: ssl.SSLContext) -> bool:
        return context in self._contexts.values()

    def choose(self, first_bytes: bytes) -> ssl.SSLContext:
        """Return the context for the client that has sent these bytes."""
        if (hello := read_hello(first_bytes)) is None:
            return self.default
        self._renew_keys()
        is_tls_1_3 = hello.shares is not None and self.default.maximum_version != ssl.TLSVersion.TLSv1_2
        # OpenSSL sends a TLS 1.3 ticket even to a client that cannot resume, and some take that for an error.
        tickets = Tickets.OWN_KEY if not is_tls_1_3 else Tickets.SHARED_KEY if hello.can_resume else Tickets.NONE
        # In TLS 1.2, the list of curves would also limit the clients' certificates.
        uses_p_256 = self._may_use_p_256 and hello.should_use_p_256 and (is_tls_1_3 or not self._checks_clients)
        return self._contexts[tickets if tickets in self._kinds else Tickets.NONE, uses_p_256]

    def _renew_keys(self) -> None:
        if (day := int(time.time() // DAY_S)) != self._day:
            self._day = day
            shared = hashlib.shake_256(b"tickets of day %d, " % day + self._secret).digest(_TICKET_KEY_BYTES)
            keys = {Tickets.SHARED_KEY: shared, Tickets.OWN_KEY: secrets.token_bytes(_TICKET_KEY_BYTES)}
            for (tickets, _), context in self._contexts.items():
                if tickets in keys:
                    _set_ticket_key(context, keys[tickets])


@functools.cache
def _host_allows_p_256() -> bool:
    """Return whether the host's OpenSSL configuration permits P-256, which shows in what a client offers."""
    sent = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, server_hostname="host").do_handshake()
    hello = read_hello(sent.read())
    return hello is not None and P_256 in hello.groups


@functools.cache
def openssl() -> ctypes.PyDLL | None:
    """Return the library behind `ssl`, or None if this Python hides its functions."""
    library = ctypes.PyDLL(getattr(_ssl, "__file__", None))
    return library if sys.implementation.name == "cpython" and hasattr(library, "SSL_CTX_ctrl") else None


def pointer_of(context: ssl.SSLContext) -> ctypes.c_void_p:
    return ctypes.c_void_p.from_address(id(context) + object.__basicsize__)  # PySSLContext begins with its SSL_CTX


def _set_ticket_key(context: ssl.SSLContext, key: bytes) -> None:
    """Set a context's ticket key and lifetime, for which Python has no method. Otherwise it keeps its random key."""
    if (library := openssl()) is not None:
        library.SSL_CTX_ctrl(pointer_of(context), _SET_TICKET_KEYS, ctypes.c_long(len(key)), key)
        library.SSL_CTX_set_timeout(pointer_of(context), ctypes.c_long(DAY_S))
