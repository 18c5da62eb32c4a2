"""Validates the Host and Origin of requests, determines the client's address, and adds security headers.

With DNS rebinding, another site points its own name at this machine, and the browser sends that name as both `Host` and
`Origin`. Comparing the two is therefore not enough: the name must be listed in `web.names`. An IP address cannot be
rebound, and is always accepted as `Host`.
"""

import ipaddress
import logging
from functools import lru_cache
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.config import WebSettings
from cluster.config.ngsi import NgsiSettings

REFUSALS_LOGGED_MAX = 100
"""Maximum number of distinct refusals logged, so that visitors cannot flood the log."""

log = logging.getLogger("kittiwake.web")


def install(app: web.Application, settings: WebSettings | NgsiSettings, section: str = "web") -> None:
    """Check the `Host` and `Origin` of each request, and add the security headers to each response.

    `section` is the name of the settings in the configuration.
    """
    names = {name.lower() for name in settings.names}
    hosts = {"localhost", settings.host.lower(), *names}
    city_policy = other_policy = _content_security_policy(None, [])
    if isinstance(settings, WebSettings):
        city_policy = _content_security_policy(settings.tiles, settings.embed)
    logged: set[str] = set()

    def refusal(reason: str, hint: str = "") -> web.HTTPForbidden:
        # Browsers hide this response from scripts, so the operator can only find out from the log.
        if reason not in logged and len(logged) < REFUSALS_LOGGED_MAX:
            logged.add(reason)
            log.warning("%s%s", reason, hint)
        return web.HTTPForbidden(text=reason)

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        host = _host_name(f"//{request.host}")
        if host not in hosts and _ip_address(host) is None:
            raise refusal(f"this page is not served under the name {host[:256]!r}; {section}.names lists its names")
        origin = request.headers.get("Origin")
        if origin is not None and origin.partition("://")[2] != request.host and _host_name(origin) not in names:
            raise refusal(
                f"requests from the site {origin[:256]!r} are refused: it is not in {section}.names",
                "; if that is this page behind a proxy, add the name and let the proxy pass the Host header on",
            )
        return await handler(request)

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        response.headers["Content-Security-Policy"] = city_policy if request.path == "/" else other_policy
        response.headers["X-Content-Type-Options"] = "nosniff"
        response.headers["Server"] = "kittiwake"

    app.middlewares.append(check)
    app.on_response_prepare.append(add_headers)


def visitor_address(request: web.Request, settings: WebSettings | NgsiSettings) -> str:
    """Return the visitor's IP address, for rate limiting.

    Behind trusted proxies, this is the last address in `X-Forwarded-For` that is not such a proxy. An IPv6 address is
    reduced to its /64 network, because one household controls all of it.
    """
    proxies = [ipaddress.ip_network(proxy, strict=False) for proxy in settings.proxies]
    forwarded = ",".join(request.headers.getall("X-Forwarded-For", [])).split(",")
    address = _ip_address(request.remote or "")
    while address is not None and forwarded and any(address in proxy for proxy in proxies):
        entry = forwarded.pop().strip()
        earlier = _ip_address(entry) or _ip_address(_host_name(f"//{entry}"))  # some proxies add the port
        if earlier is None:
            break
        address = earlier
    if isinstance(address, ipaddress.IPv6Address):
        return str(ipaddress.IPv6Network((int(address), 64), strict=False))
    return str(address)


def _content_security_policy(tiles: str | None, embedders: list[str]) -> str:
    images = "'self'"
    if tiles is not None:
        parts = urlsplit(tiles.replace("{s}", "*"))
        images += f" data: {parts.scheme}://{parts.netloc}"  # Leaflet cancels a tile load by setting a data: URL
    ancestors = " ".join(site.rstrip("/") for site in embedders) or "'none'"
    return (
        f"default-src 'none'; script-src 'self'; style-src 'self'; img-src {images}; connect-src 'self'; "
        f"manifest-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors {ancestors}"
    )


@lru_cache(maxsize=256)
def _host_name(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


@lru_cache(maxsize=256)  # parsing the same addresses for each request took a tenth of its CPU time
def _ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
