"""TLS settings that accept the same peers on every build of Python.

Devices and their certificates stay in use for many years, and must not be locked out by an upgrade of Python.
"""

import os
import ssl
import sysconfig

_FOLLOWS_HOST = 2
"""The value of `PY_SSL_DEFAULT_CIPHERS` in a distribution's Python, whose ciphers follow the host's policy."""


def use_usual_ciphers(context: ssl.SSLContext) -> None:
    """Enable OpenSSL's default ciphers, of which those with forward secrecy are preferred.

    Builds such as uv's have a shorter list, without the ciphers of many modems and microcontrollers.
    """
    if sysconfig.get_config_var("PY_SSL_DEFAULT_CIPHERS") != _FOLLOWS_HOST:
        context.set_ciphers("DEFAULT")


def client_context(
    *, cafile: str | os.PathLike[str] | None = None, cadata: str | bytes | None = None
) -> ssl.SSLContext:
    """Return a context that verifies a server's chain, dates and name, against these authorities or the system's."""
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)  # noqa: TID251
    # The strict check refuses an authority without a key usage, which is what `openssl req -x509` creates.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    use_usual_ciphers(context)
    return context
