"""Searches the packets on the hosts' network for a text, with tcpdump."""

import subprocess
import threading

from bench.common.servers import find_program
from bench.machines.hosts import BRIDGE


class Capture:
    """Counts the bytes, and the occurrences of `text`, in the packets that match a tcpdump expression."""

    def __init__(self, expression: str, text: str) -> None:
        self.bytes = self.found = 0
        command = [find_program("tcpdump"), "-n", "-i", BRIDGE, "-w", "-", expression]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self._reader = threading.Thread(target=self._read, args=(text.encode(),), daemon=True)
        self._reader.start()

    def _read(self, text: bytes) -> None:
        assert self._process.stdout is not None
        tail = b""
        while chunk := self._process.stdout.read(1 << 16):
            self.bytes += len(chunk)
            self.found += (tail + chunk).count(text)
            tail = chunk[1 - len(text) :]

    def stop(self) -> dict[str, int]:
        self._process.terminate()
        self._reader.join()
        return {"bytes": self.bytes, "readings": self.found}
