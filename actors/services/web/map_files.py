"""Identifies the content of the files that the web server reads only at its start, so that a reload finds a change."""

import hashlib
from pathlib import Path

from cluster.config import SHIPPED_OUTLINES, WebSettings


def file_fingerprints(settings: WebSettings) -> dict[str, str]:
    """Return a hash of each such file by its setting, or "" for a file that cannot be read."""
    outline = None if settings.outline in SHIPPED_OUTLINES else settings.outline
    paths = {"web.limits": settings.limits, "web.outline": outline} if settings.enabled else {}
    return {key: _fingerprint(Path(path)) for key, path in paths.items() if path is not None}


def _fingerprint(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:16]
    except OSError:
        return ""
