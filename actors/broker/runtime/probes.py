"""Checks whether another machine of the cluster is reachable."""

import asyncio
import socket

TIMEOUT_S = 1.0


async def probe(address: str, port: int) -> bool | None:
    """Open and close a TCP connection to a port at an IP address.

    Returns True if the connection was accepted, False if it was refused, and None if the machine did not answer.
    """
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as connection:
            connection.setblocking(False)
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(connection, (address, port))
    except ConnectionRefusedError:
        return False
    except OSError:  # includes TimeoutError
        return None
    return True
