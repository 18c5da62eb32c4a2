"""Makes OpenSSL report a forged certificate as such, and not as one whose revocation list is missing.

OpenSSL looks for the list before it verifies the signatures of a chain. A stranger could thus invent an authority below
a trusted one, and make the status unhealthy with that authority's missing list. The callback here only corrects the
reason of a refusal. It never changes whether a certificate is accepted.
"""

import ctypes
import functools
import ssl
from collections.abc import Callable
from ctypes import c_int, c_void_p
from itertools import pairwise
from typing import Any, Final

from actors.broker.listener.client_trust import LIST_ERRORS
from actors.broker.listener.tls_contexts import openssl, pointer_of

_SIGNATURE_FAILURE: Final = 7  # X509_V_ERR_CERT_SIGNATURE_FAILURE


def check_signatures_before_lists(context: ssl.SSLContext) -> None:
    """Install the callback in a context that has its `verify_mode`, unless this Python hides OpenSSL's functions."""
    if openssl() is not None:
        mode = _function("SSL_CTX_get_verify_mode", c_int, c_void_p)(pointer_of(context))
        _function("SSL_CTX_set_verify", None, c_void_p, c_int, c_void_p)(pointer_of(context), mode, _CALLBACK)


def _on_verified(is_accepted: int, store: int) -> int:
    is_blamed_on_list = not is_accepted and _function("X509_STORE_CTX_get_error", c_int, c_void_p)(store) in LIST_ERRORS
    if is_blamed_on_list and not _has_signed_chain(store):
        _function("X509_STORE_CTX_set_error", None, c_void_p, c_int)(store, _SIGNATURE_FAILURE)
    return is_accepted


def _has_signed_chain(store: int) -> bool:
    stack = _function("X509_STORE_CTX_get0_chain", c_void_p, c_void_p)(store)
    count = _function("OPENSSL_sk_num", c_int, c_void_p)(stack)
    chain = [_function("OPENSSL_sk_value", c_void_p, c_void_p, c_int)(stack, place) for place in range(count)]
    key_of, verify = (
        _function("X509_get0_pubkey", c_void_p, c_void_p),
        _function("X509_verify", c_int, c_void_p, c_void_p),
    )
    return all((key := key_of(issuer)) and verify(one, key) == 1 for one, issuer in pairwise(chain))


@functools.cache
def _function(name: str, result: Any, *arguments: Any) -> Callable[..., Any]:
    library = openssl()
    assert library is not None, "no callback is installed without the library"
    return ctypes.PYFUNCTYPE(result, *arguments)((name, library))


_CALLBACK: Final = ctypes.CFUNCTYPE(c_int, c_int, c_void_p)(_on_verified)
