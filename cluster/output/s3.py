"""Implements the output log's file system interface (`disk.py`) on S3-compatible object storage.

    s3://bucket/prefix?endpoint_override=http://storage:8333&region=eu-west-1&credentials_file=/etc/s3.ini

The URI holds all settings, so that it can be passed to a Spark worker. All parameters are optional. Without
`credentials_file`, the AWS SDK looks for credentials in the environment, `~/.aws/credentials` and the instance's role.
"""

import contextlib
import os
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

import pyarrow.fs as pafs

from cluster.output.credentials import credentials_in
from cluster.output.errors import ObjectStorageError
from cluster.output.remote_disk import FileVersion, RemoteDisk

CONNECT_S, SILENCE_S, ATTEMPTS = 2.0, 5.0, 2
"""A request fails if it cannot connect within CONNECT_S, or stalls for SILENCE_S, in each of its ATTEMPTS."""

_PARAMETERS = {"endpoint_override", "scheme", "region", "credentials_file"}


def with_parameters(uri: str, defaults: Mapping[str, str | None]) -> str:
    """Add parameters to an S3 URI, except those that are None or that the URI already has."""
    base, _, query = uri.partition("?")
    parameters = {key: value for key, value in defaults.items() if value is not None} | dict(parse_qsl(query))
    return f"{base}?{urlencode(parameters, safe=':/')}" if parameters else base


def endpoint_of(uri: str) -> str | None:
    """Return the server that an S3 URI or the environment names, or None for Amazon S3."""
    given = dict(parse_qsl(urlsplit(uri).query))
    return given.get("endpoint_override") or _environment("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")


class S3Disk(RemoteDisk):
    """A prefix in an S3 bucket. Failed requests raise ObjectStorageError, except for a missing file.

    The constructor sends no request. It raises ValueError if the URI names no bucket.
    """

    def __init__(self, uri: str) -> None:
        self._uri = uri
        self._parts = urlsplit(uri)
        self._bucket = self._parts.netloc.rpartition("@")[2]
        if not self._bucket:
            raise ValueError("the URI names no bucket")
        self.root = f"{self._bucket}{unquote(self._parts.path)}".rstrip("/")

    def __str__(self) -> str:
        return f"s3://{self.root}"

    @cached_property
    def system(self) -> Any:
        given = dict(parse_qsl(self._parts.query))
        if self._parts.username or given.keys() - _PARAMETERS:  # only pyarrow knows its other URI parameters
            system = pafs.FileSystem.from_uri(self._uri)[0]
            if "allow_bucket_creation" in given:
                system.create_dir(self._bucket)
            return system
        endpoint = endpoint_of(self._uri)
        region = given.get("region")
        if not region and endpoint:  # on Amazon S3, the bucket need not be in the region that the environment names
            region = _environment("AWS_REGION", "AWS_DEFAULT_REGION") or "us-east-1"
        return pafs.S3FileSystem(
            endpoint_override=endpoint,
            scheme=given.get("scheme"),
            region=region or pafs.resolve_s3_region(self._bucket),
            connect_timeout=CONNECT_S,
            request_timeout=SILENCE_S,
            retry_strategy=pafs.AwsStandardS3RetryStrategy(max_attempts=ATTEMPTS),
            allow_delayed_open=True,  # upload a small file in one request
            **(credentials_in(given["credentials_file"]) if "credentials_file" in given else _environment_keys()),
        )

    @contextlib.contextmanager
    def _request(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise
        except (OSError, ValueError) as error:
            self.__dict__.pop("system", None)  # read the credentials again, which may have been replaced
            raise ObjectStorageError(f"{self}: {error}") from error

    def _make_parent(self, path: str) -> None:
        """Do nothing, because S3 has no folders."""

    def upload(self, path: str, data: bytes) -> None:
        with self._request():
            super().upload(path, data)

    def read(self, path: str) -> bytes:
        with self._request():
            try:
                return super().read(path)
            except OSError as error:
                if "NO_SUCH_KEY" in str(error):  # deleted between pyarrow's HEAD and GET requests
                    raise FileNotFoundError(f"{self}/{path}") from error
                raise

    def remove(self, path: str) -> None:
        with self._request():
            super().remove(path)

    def names(self, folder: str) -> list[str]:
        with self._request():
            return super().names(folder)

    def versions(self, folder: str) -> dict[str, FileVersion]:
        with self._request():
            return super().versions(folder)

    def size(self, path: str) -> int:
        with self._request():
            return super().size(path)


def _environment(*names: str) -> str | None:
    return next(filter(None, map(os.environ.get, names)), None)


def _environment_keys() -> dict[str, str | None]:
    """Return the keys in the environment, if any. The AWS SDK would use them too, but only after a metadata request."""
    keys = {"access_key": _environment("AWS_ACCESS_KEY_ID"), "secret_key": _environment("AWS_SECRET_ACCESS_KEY")}
    return keys | {"session_token": _environment("AWS_SESSION_TOKEN")} if all(keys.values()) else {}
