"""Cuts single paths between the test hosts and the servers beside them, with nftables on their bridge.

The bridge drops a packet after it has left its sender, so the sender gets neither a local error nor an ICMP message.
"""

import contextlib
import re
import subprocess
from collections.abc import Iterable, Iterator

from bench.common.servers import find_program
from bench.machines.hosts import BRIDGE_ADDRESS, Host

_COUNTER = "add table bridge cuts\nadd counter bridge cuts dropped\n"


def packets(source: Host, destination: Host) -> str:
    """Return the nftables match for all packets from one host to another."""
    return f"ip saddr {source.address} ip daddr {destination.address}"


def server_packets(host: Host, ports: Iterable[int]) -> list[str]:
    """Return the matches for the packets, in both directions, between a host and the servers with these ports."""
    listed = ", ".join(map(str, ports))
    return [
        f"ip saddr {host.address} ip daddr {BRIDGE_ADDRESS} tcp dport {{ {listed} }}",
        f"ip saddr {BRIDGE_ADDRESS} ip daddr {host.address} tcp sport {{ {listed} }}",
    ]


@contextlib.contextmanager
def dropped(*matches: str) -> Iterator[None]:
    """Drop the matching packets until the block ends. Blocks cannot be nested."""
    rules = "".join(f"{match} counter name dropped drop\n" for match in matches)
    # Packets for the servers pass `input`, and those for the hosts `postrouting`.
    chains = (f"chain {hook} {{\ntype filter hook {hook} priority 0\n{rules}}}\n" for hook in ("input", "postrouting"))
    _nft(f"{_COUNTER}table bridge cuts {{\n{''.join(chains)}}}\n")
    try:
        yield
    finally:
        _nft("flush table bridge cuts\n")  # keeps the counter


def count_dropped() -> int:
    """Return how many packets have been dropped so far."""
    _nft(_COUNTER)
    return int(re.findall(r"packets (\d+)", _nft("list counter bridge cuts dropped\n"))[0])


def _nft(script: str) -> str:
    return subprocess.check_output([find_program("nft"), "--file", "-"], input=script, text=True)
