"""Reads the credentials for object storage, without loading pyarrow."""

import configparser
import os
from pathlib import Path

from cluster.helpers.text_files import EncodingError, read_text


def credentials_in(path: str) -> dict[str, str | None]:
    """Read a file in the format of `~/.aws/credentials`. Raises ValueError, whose message never quotes the file."""
    profile = os.environ.get("AWS_PROFILE") or "default"
    parser = configparser.ConfigParser(interpolation=None)
    try:
        parser.read_string(read_text(Path(path)))
        keys = parser[profile]
        return {
            "access_key": keys["aws_access_key_id"],
            "secret_key": keys["aws_secret_access_key"],
            "session_token": keys.get("aws_session_token"),
        }
    except OSError as error:
        raise ValueError(f"credentials file {path}: {error.strerror}") from None
    except EncodingError as error:
        raise ValueError(f"credentials file {error}") from None
    except configparser.Error, KeyError:
        needed = f"a section [{profile}] with aws_access_key_id and aws_secret_access_key"
        raise ValueError(f"credentials file {path} must have {needed}") from None
