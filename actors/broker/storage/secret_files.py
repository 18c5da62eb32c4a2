"""Reads the files in which users keep passwords and other secrets."""

from pathlib import Path

from cluster.errors import ConfigError
from cluster.helpers.text_files import read_text


def read_secret_file(path: str | Path) -> str:
    """Return a file's text, without a byte order mark. Raises ConfigError, whose message omits the content."""
    try:
        return read_text(Path(path).expanduser())
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None


def read_setting(path: str) -> str:
    """Return a file's text without surrounding white space. Raises ConfigError if it is unreadable or empty."""
    text = read_secret_file(path).strip()
    if not text:
        raise ConfigError(f"{path} is empty")
    return text
