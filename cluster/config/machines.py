"""The settings of a cluster on several machines: Ray, the lanes and the store."""

import re
from typing import Annotated, Literal

from msgspec import Meta

from cluster.config.base import File, Positive, Settings


class RaySettings(Settings, frozen=True):
    """How Ray starts and places the cluster's processes.

    address: The address of a running Ray cluster, or `auto`. null starts a local Ray instance that lasts as long as the
    command.
    cpus_per_role: CPU cores that each process reserves in an existing Ray cluster. This affects placement, not speed.
    placement: `spread` distributes a layer across machines, and `pack` keeps it together.
    lane_host: The address that slices listen on for connections from other slices. null uses loopback with a local Ray
    instance, otherwise each machine's own address.
    spares: Idle processes, about 150 MB each, that speed up failover and scale-out by several seconds. With at least
    one, a standby coordinator runs too. With `store.url` on several machines, standby coordinators always run, and each
    machine keeps enough spares to take over from another. Even with 0, a rising load starts a spare for each worker
    that it will soon need. Such a spare ends a minute after that need has passed.
    start_timeout_s: Startup fails if it makes no progress for this long.
    grow: true lets the autoscaler request nodes from Ray's autoscaler, and drain the nodes that it no longer needs. It
    requires `address` and a scaling policy.
    """

    address: str | None = None
    cpus_per_role: Annotated[float, Meta(gt=0, le=64)] = 0.1
    placement: Literal["spread", "pack"] = "spread"
    lane_host: str | None = None
    spares: Annotated[int, Meta(ge=0, le=64)] = 0
    start_timeout_s: Positive = 120
    grow: bool = False


def processes_fitting(cpus: float, cpus_per_role: float) -> int:
    """Return how many processes can each reserve `cpus_per_role` of these CPUs, allowing for rounding errors."""
    return int(cpus / cpus_per_role + 1e-6)


class LaneTls(Settings, frozen=True):
    """PEM files for mutual TLS between the cluster's machines. New connections use the files' current content.

    ca: The certificate of a CA that signs only this cluster's machines, and no clients.
    certificate: The machine's certificate, valid for both server and client authentication. Its names are not checked.
    key: The certificate's private key.
    """

    ca: File
    certificate: File
    key: File


class LaneSettings(Settings, frozen=True):
    """The TCP connections between the cluster's own processes (lanes).

    tls: `{ca: FILE, certificate: FILE, key: FILE}` encrypts and authenticates the connections between machines with
    mutual TLS 1.3. Paths are relative to the configuration file, and the files must exist on every machine. `kittiwake
    tls new --lanes` creates them.
    ports: The ports that cluster processes listen on for each other, such as `7500-7599`, for use in firewall rules.
    Each process on a machine needs one port, and the check of a broken path another. null uses any free port.
    insecure: true allows unencrypted connections between machines. Otherwise a cluster with `ray.address`
    requires `tls`.
    """

    tls: LaneTls | None = None
    ports: str | None = None
    insecure: bool = False

    @property
    def port_numbers(self) -> range:
        """The ports to try in turn, where 0 means any free port. Empty if `ports` is not a valid range."""
        if self.ports is None:
            return range(1)
        found = re.fullmatch(r" *([1-9][0-9]{0,4}) *[-\N{EN DASH}] *([1-9][0-9]{0,4}) *", self.ports)
        return range(int(found[1]), int(found[2]) + 1) if found and int(found[2]) <= 65535 else range(0)


class StoreSettings(Settings, frozen=True):
    """The database that holds the cluster's state, so that the state survives the loss of a machine.

    url: A PostgreSQL URL, such as `postgresql://kittiwake@db1,db2/kittiwake?sslmode=verify-full`. Of several hosts, the
    primary is used. null keeps the state in SQLite files in the data directory.
    password_file: A file that contains the database password. The path is relative to the configuration file, and the
    file must exist on every machine.
    """

    url: Annotated[str, Meta(pattern="^postgres(ql)?://")] | None = None
    password_file: File | None = None
