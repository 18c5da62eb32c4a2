"""Reads the credentials for object storage, without loading pyarrow."""

import configparser
import os


def credentials_in(path: str) -> dict[str, str | None]:
    """Read a file in the format of `~/.aws/credentials`. Raises ValueError, whose message never quotes the file."""
    profile = os.environ.get("AWS_PROFILE") or "default"
    parser = configparser.ConfigParser(interpolation=None)
    try:
        with open(path, encoding="utf-8-sig") as file:
            parser.read_file(file)
        keys = parser[profile]
        return {
            "access_key": keys["aws_access_key_id"],
            "secret_key": keys["aws_secret_access_key"],
            "session_token": keys.get("aws_session_token"),
        }
    except OSError as error:
        raise ValueError(f"credentials file {path}: {error.strerror}") from None
    except configparser.Error, KeyError, UnicodeError:
        needed = f"a section [{profile}] with aws_access_key_id and aws_secret_access_key"
        raise ValueError(f"credentials file {path} must have {needed}") from None
