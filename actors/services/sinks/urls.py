"""Decides which URLs and IP addresses a webhook may reach, as a defence against server-side request forgery.

It also keeps URLs, which may be secrets, out of error messages.
"""

import ipaddress
import re
from collections.abc import Iterable, Sequence
from urllib.parse import quote, unquote

from yarl import URL

from cluster.errors import ConfigError

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

REFUSED_NETWORKS: tuple[Network, ...] = tuple(
    map(
        ipaddress.ip_network,
        ("169.254.0.0/16", "fe80::/10", "fd00:ec2::/32", "100.100.100.200/32", "0.0.0.0/8", "::/128"),
    )
)
"""Link-local addresses, the cloud metadata services outside that range, and the unspecified addresses."""
_NAT64 = ipaddress.ip_network("64:ff9b::/96")
_WORD = re.compile(r"%(?:25)*[0-9A-Fa-f]{2}|[^\W_]+")
_RUN = 6
"""A word that contains this many consecutive characters of a URL counts as quoting the URL."""


def is_refused(address: str, networks: Sequence[Network] = REFUSED_NETWORKS) -> bool:
    """Return whether an IP address, or the IPv4 address that it embeds, is in one of the networks."""
    parsed = ipaddress.ip_address(address.partition("%")[0])
    if isinstance(parsed, ipaddress.IPv6Address) and (parsed.ipv4_mapped is not None or parsed in _NAT64):
        parsed = ipaddress.IPv4Address(parsed.packed[-4:])
    return any(parsed in network for network in networks)


def http_url(text: str) -> URL:
    """Parse and normalise an HTTP URL. Raises ConfigError, whose message omits the URL because it may be a secret."""
    try:
        url = URL(text)
        if url.scheme in ("http", "https") and url.host and url.port and text.isprintable() and " " not in text:
            # A query can be signed as it is written, and yarl would decode characters such as %2F in it.
            query = quote(text.partition("#")[0].partition("?")[2], safe="%/?:@!$&'()*+,;=[]")
            return URL(f"{url.with_query(None).with_fragment(None)}?{query}", encoded=True) if query else url
    except ValueError:
        pass
    raise ConfigError("the URL is not of the form http://HOST[:PORT]/PATH or https://HOST[:PORT]/PATH")


def without_url(text: str, url: str) -> str:
    """Return a destination's message with `*` for each word that comes from the URL.

    Servers quote a URL decoded, escaped for HTML or JSON, shortened or in parts, so replacing it whole would not do.
    """
    secret = f"{url} {unquote(url)}".lower()
    words = set(_WORD.findall(secret))

    def shown(found: re.Match[str]) -> str:
        word = found[0].lower()
        runs = (word[at : at + _RUN] for at in range(len(word) - _RUN + 1))
        return "*" if word in words or any(run in secret for run in runs) else found[0]

    return _WORD.sub(shown, text)


class AllowedUrls:
    """The URLs that clients may supply.

    An entry such as `https://hooks.example/city` allows that scheme, host and port, and that path and all below it. A
    host may begin with `*.` to allow its subdomains, and the port may be `*`. The constructor raises ConfigError.
    """

    def __init__(self, entries: Iterable[str]) -> None:
        self._entries: list[tuple[URL, bool]] = []  # each URL, and whether any port is allowed
        for entry in entries:
            scheme, _, rest = entry.partition("://")
            authority, slash, path = rest.partition("/")
            try:
                url = http_url(f"{scheme}://{authority.removesuffix(':*')}{slash}{path}")
            except ConfigError as error:
                raise ConfigError(f"{entry!r}: {error}") from error
            self._entries.append((url, authority.endswith(":*")))

    def entry_of(self, url: URL) -> URL | None:
        """Return the first entry that covers a URL."""
        return next((entry for entry, any_port in self._entries if _allows(entry, any_port, url)), None)

    def check(self, text: str) -> URL:
        """Return the URL to pass to `WebhookSender.post`. Raises ConfigError unless an entry allows it."""
        url = http_url(text)
        # Some servers decode the path before they resolve `..`, or ignore what follows a semicolon.
        segments = [one.partition(";")[0] for one in url.path.replace("\\", "/").split("/")]
        if ".." in segments or self.entry_of(url) is None:
            raise ConfigError(f"this path of {url.origin()} is not in the list of allowed URLs")
        return url


def _allows(entry: URL, any_port: bool, url: URL) -> bool:
    host, wanted = url.raw_host or "", entry.raw_host or ""
    # The zone of an IPv6 address can end like a domain, as in `[::1%.city.example]`.
    is_subdomain = host.endswith(wanted[1:]) and re.fullmatch(r"[\w.-]+", host) is not None
    return (
        url.scheme == entry.scheme
        and (is_subdomain if wanted.startswith("*.") else host == wanted)
        and (any_port or url.port == entry.port)
        and f"{url.raw_path}/".startswith(entry.raw_path.rstrip("/") + "/")
    )
