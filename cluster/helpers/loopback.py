"""Recognise loopback and wildcard addresses."""

import ipaddress

EVERYWHERE = ("0.0.0.0", "::", "")
"""Wildcard hosts, which mean that a server listens on all interfaces."""


def is_loopback(host: str) -> bool:
    """Return whether the host is a loopback IP address or `localhost`. Other names are not resolved."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
