"""Starts the servers that a cluster of several machines uses: PostgreSQL, Redis and S3-compatible storage."""

import contextlib
import itertools
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

START_S = 60.0
LOOPBACK = "127.0.0.1"
SEAWEEDFS = Path("~/.cache/kittiwake/seaweedfs").expanduser()
"""The conda environment in which `.ci/run` installs SeaweedFS."""
KUBERNETES = SEAWEEDFS.with_name("kubernetes")
"""The one in which `.ci/release` installs Kubernetes and Docker Compose."""
RABBITMQ = SEAWEEDFS.with_name("rabbitmq")
"""The one in which `.ci/release` installs RabbitMQ."""


def find_program(name: str) -> str:
    """Return the path of a server program, which is often not on PATH. Raises FileNotFoundError."""
    postgresql = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    folders = [*postgresql, *os.get_exec_path(), "/usr/sbin", SEAWEEDFS / "bin", KUBERNETES / "bin", RABBITMQ / "bin"]
    found = shutil.which(name, path=os.pathsep.join(map(str, folders)))
    if found is None:
        raise FileNotFoundError(f"{name} is not installed; see docs/internals/testing.md")
    return found


_PORTS = range(30_000, 32_768)
"""Below the ephemeral ports, which the system may give to any socket before the caller has bound its own."""
_port_offsets = itertools.count(secrets.randbelow(len(_PORTS)))
"""Random, because isolated runs have the same pid, and SeaweedFS names its sockets in /tmp after its ports."""


def unused_port(host: str = LOOPBACK) -> int:
    """Return a port that is free now, and that this process has not returned recently. Raises OSError."""
    for offset in itertools.islice(_port_offsets, len(_PORTS)):
        with contextlib.suppress(OSError), socket.create_server((host, _PORTS[offset % len(_PORTS)])) as probe:
            return int(probe.getsockname()[1])
    raise OSError(f"no port from {_PORTS[0]} to {_PORTS[-1]} is free on {host}")


@contextlib.contextmanager
def serving(
    command: Sequence[object], address: tuple[str, int], *, stop: int = signal.SIGKILL, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server, and enter the context once it accepts connections. Raises RuntimeError if it does not start."""
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen([str(part) for part in command], stdout=log, stderr=log, **options) as process,
    ):
        try:
            deadline = time.monotonic() + START_S
            while not _accepts(address):
                if process.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    raise RuntimeError(f"{command[0]} did not start: {log.read()[-2000:].decode(errors='replace')}")
                time.sleep(0.02)
            yield process
        finally:
            process.send_signal(stop)


def _accepts(address: tuple[str, int]) -> bool:
    try:
        socket.create_connection(address, timeout=1).close()
    except OSError:
        return False
    return True


class PostgresServer:
    """A PostgreSQL server with a temporary data directory, which accepts the user `kittiwake` without a password.

    As root, the server runs as the user `postgres`, because PostgreSQL refuses to run as root.

    Args:
        parent: Where to create the data directory.
        primary: A running server of which this server is a streaming standby.
        variables: Additions to the server's environment.
        settings: Server settings, such as `fsync="off"`.
    """

    def __init__(
        self,
        host: str = LOOPBACK,
        parent: Path | None = None,
        primary: PostgresServer | None = None,
        *,
        variables: Mapping[str, str] | None = None,
        **settings: str,
    ) -> None:
        self._primary = primary
        self.address = host, unused_port(host)
        self._parent, self._variables = parent, variables or {}
        self._settings = {"listen_addresses": host, "port": self.address[1], "unix_socket_directories": ""} | settings
        self._account: dict[str, Any] = {"user": "postgres", "cwd": "/"} if os.geteuid() == 0 else {}
        self._running = contextlib.ExitStack()
        self._databases = 0

    def __enter__(self) -> PostgresServer:
        self.directory = Path(tempfile.mkdtemp(prefix="kittiwake-postgres-", dir=self._parent))
        if self._account:
            shutil.chown(self.directory, "postgres")
        if self._primary is None:
            command = [find_program("initdb"), "--username=kittiwake", "--auth=trust", "--encoding=UTF8", "--locale=C"]
        else:
            source = f"--dbname={self._primary.url('postgres')}"
            command = [find_program("pg_basebackup"), source, "--write-recovery-conf", "--checkpoint=fast"]
        command += ["--no-sync", f"--pgdata={self.directory}"]
        subprocess.run(command, check=True, capture_output=True, **self._account)
        (self.directory / "pg_hba.conf").write_text("host all,replication all samenet trust\n")
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.crash()
        shutil.rmtree(self.directory)

    def start(self) -> None:
        settings = [f"--{key}={value}" for key, value in self._settings.items()]
        command = [find_program("postgres"), "-D", self.directory, *settings]
        options = self._account | {"env": {**os.environ, **self._variables}}
        self._running.enter_context(serving(command, self.address, stop=signal.SIGQUIT, **options))
        ready = [find_program("pg_isready"), "--quiet", "--dbname", self.url("postgres")]
        deadline = time.monotonic() + START_S
        while subprocess.run(ready).returncode and time.monotonic() < deadline:
            time.sleep(0.02)

    def crash(self) -> None:
        """Stop the server without a checkpoint. `start` recovers its data."""
        self._running.close()

    def follow(self, primary: PostgresServer) -> None:
        """Delete this server's data, and start it at the same address as a standby of `primary`."""
        self.__exit__()
        self._primary = primary
        self.__enter__()

    def promote(self) -> None:
        """Make this standby a primary."""
        command = [find_program("pg_ctl"), "promote", f"--pgdata={self.directory}"]
        subprocess.run(command, check=True, capture_output=True, **self._account)

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend all of the server's processes until the block ends. Its connections stay open."""
        main = int((self.directory / "postmaster.pid").read_text().split()[0])
        os.kill(main, signal.SIGSTOP)
        children = [int(pid) for pid in Path(f"/proc/{main}/task/{main}/children").read_text().split()]
        try:
            for pid in children:
                os.kill(pid, signal.SIGSTOP)
            yield
        finally:
            for pid in (*children, main):
                os.kill(pid, signal.SIGCONT)

    def url(self, database: str) -> str:
        return f"postgresql://kittiwake@{self.address[0]}:{self.address[1]}/{database}"

    def new_database(self) -> str:
        """Create an empty database and return its URL."""
        import psycopg

        self._databases += 1
        name = f"kittiwake_{self._databases}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return self.url(name)


@contextlib.contextmanager
def redis_server(host: str = LOOPBACK) -> Iterator[str]:
    """Run Redis without persistence, and yield its `host:port`."""
    port = unused_port(host)
    command = [find_program("redis-server"), "--bind", host, "--port", port, "--save", "", "--protected-mode", "no"]
    with serving(command, (host, port)):
        yield f"{host}:{port}"


class S3Server(NamedTuple):
    endpoint: str
    pid: int
    bucket: str = "city"
    access_key: str = "kittiwake"
    secret_key: str = "kittiwake-test-secret"

    @property
    def environment(self) -> dict[str, str]:
        """The variables that give S3 clients this server's credentials, and keep them from asking a cloud for any."""
        return {
            "AWS_ACCESS_KEY_ID": self.access_key,
            "AWS_SECRET_ACCESS_KEY": self.secret_key,
            "AWS_REGION": "us-east-1",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }


@contextlib.contextmanager
def s3_server(host: str = LOOPBACK) -> Iterator[S3Server]:
    """Run SeaweedFS with one empty bucket."""
    from pyarrow.fs import S3FileSystem

    ports = {f"{part}.port{kind}": unused_port(host) for part in _WEED_PARTS for kind in ("", ".grpc")}
    server = S3Server(f"http://{host}:{ports['s3.port']}", 0)
    with tempfile.TemporaryDirectory(prefix="kittiwake-s3-") as folder:
        keys = {"accessKey": server.access_key, "secretKey": server.secret_key}
        identity = {"name": "kittiwake", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
        Path(folder, "s3.json").write_text(json.dumps({"identities": [identity]}))
        options = {"ip": host, "ip.bind": host, "dir": folder, "s3.config": f"{folder}/s3.json"} | _WEED_OPTIONS | ports
        command = [find_program("weed"), "server", "-s3", *(f"-{key}={value}" for key, value in options.items())]
        with serving(command, (host, ports["s3.port"]), cwd=folder) as process:
            files = S3FileSystem(
                access_key=server.access_key,
                secret_key=server.secret_key,
                region="us-east-1",
                endpoint_override=server.endpoint,
                allow_bucket_creation=True,
            )
            files.create_dir(server.bucket)
            yield server._replace(pid=process.pid)


_WEED_PARTS = ("master", "volume", "filer", "s3")
_WEED_OPTIONS = {"master.volumeSizeLimitMB": 64, "volume.max": 0, "master.telemetry": "false", "s3.port.iceberg": 0}
