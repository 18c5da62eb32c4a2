"""Serves the files in `page/` from memory. A request path is only a dictionary key, and never reaches the disk.

Scripts and styles are served under `/DIGEST/`, a hash of all files, so browsers can cache them forever. In HTML files,
`"@/` is replaced by that prefix. URLs are relative, so a proxy can serve the page under any path.
"""

import gzip
import hashlib
import re
from pathlib import Path

from aiohttp import web

FOLDER = Path(__file__).with_name("page")
CONTENT_TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".json": "application/json",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
CACHE_FOR_EVER = "public, max-age=31536000, immutable"
COMMENT_LINES = re.compile(rb"^[ \t]*(?://.*|/\*(?:[^*]|\*(?!/))*\*/)$", re.MULTILINE)
"""A JavaScript comment that shares no line with code."""
STYLE_FILLER = re.compile(rb"/\*.*?\*/|^[ \t]+|\r", re.MULTILINE | re.DOTALL)
"""The comments and the indentation of a style sheet."""


class StaticBody:
    def __init__(self, content: bytes, content_type: str) -> None:
        self._content = content
        self._compressed = gzip.compress(content, mtime=0)
        self._content_type = content_type
        self._etag = f'W/"{_digest(content)}"'

    def response(self, request: web.Request, cache_control: str = "no-cache") -> web.Response:
        """Return the content, gzipped if the client accepts that, or status 304 if its cached copy is current."""
        headers = {"Cache-Control": cache_control, "ETag": self._etag, "Vary": "Accept-Encoding"}
        if request.headers.get("If-None-Match") == self._etag:
            return web.Response(status=304, headers=headers)
        body = self._content
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            body, headers["Content-Encoding"] = self._compressed, "gzip"
        return web.Response(body=body, headers=headers, content_type=self._content_type, charset="utf-8")


class PageFiles:
    """The page's static files. With `reread`, they are reloaded on each page load, for development."""

    def __init__(self, *, reread: bool = False) -> None:
        self._reread = reread
        self._read()

    def page(self, request: web.Request, name: str) -> web.Response:
        """Serve a file from `page/` at a fixed URL. The route must be at the top level, such as `/` or `/cluster`."""
        if self._reread:
            self._read()
        return self._bodies[name].response(request)

    async def asset(self, request: web.Request) -> web.Response:
        """Handle `GET /{digest}/{name}`."""
        name = request.match_info["name"]
        if request.match_info["digest"] != self.digest or name not in self._bodies or name.endswith(".html"):
            raise web.HTTPNotFound
        return self._bodies[name].response(request, CACHE_FOR_EVER)

    def _read(self) -> None:
        contents = {path: path.read_bytes() for path in sorted(FOLDER.rglob("*")) if path.suffix in CONTENT_TYPES}
        self.digest = _digest(b"\0".join(contents.values()))
        self._bodies = {
            path.relative_to(FOLDER).as_posix(): StaticBody(self._served(path, content), CONTENT_TYPES[path.suffix])
            for path, content in contents.items()
        }

    def _served(self, path: Path, content: bytes) -> bytes:
        if path.suffix == ".html":
            return content.replace(b'"@/', f'"{self.digest}/'.encode())
        if path.suffix == ".js" and path.parent.name != "vendor":
            # Comments and type annotations are a quarter of the compressed scripts. Line numbers stay valid.
            return COMMENT_LINES.sub(lambda found: b"\n" * found[0].count(b"\n"), content)
        if path.suffix == ".css":
            return STYLE_FILLER.sub(b"", content)
        return content


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]
