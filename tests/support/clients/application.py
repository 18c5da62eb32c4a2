"""Runs the programs of the guide "Use the SDK in an application" as real processes."""

import http.client
import json
import os
import re
import subprocess
import sys

from bench.common.process import free_ports
from tests.support import manual
from tests.support.processes import end
from tests.support.waiting import WAIT_LIMIT_S, wait_for

GUIDE = manual.page("how-to/use-the-sdk-in-an-application.md")
EXAMPLES = {code.partition("\n")[0].removeprefix("# "): code for code in manual.blocks(GUIDE, "python")}
HANDLERS = """
import json, os, time

def charge(reading, may_be_repeat=False):
    with open("handled.jsonl", "a") as file:
        file.write(json.dumps({**reading, "repeat": may_be_repeat, "pid": os.getpid()}) + "\\n")
    if reading.get("signal"):
        os.kill(os.getpid(), reading["signal"])
    time.sleep(0.02)

async def store(reading):
    charge(reading)
"""


class Application:
    """A folder with the guide's files, and the processes that run in it."""

    def __init__(self, folder, url):
        self.folder, self.url, self.processes = folder, url, []
        for name, code in (EXAMPLES | {"billing.py": HANDLERS, "archive.py": HANDLERS, "handled.jsonl": ""}).items():
            (folder / name).write_text(code)

    def start(self, *words):
        home = dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(self.folder))
        environment = os.environ | home | {"KITTIWAKE_URL": self.url, "CELERY_BROKER_URL": "memory://"}
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                [sys.executable, *words], cwd=self.folder, env=environment, stdout=log, stderr=log
            )
        self.processes.append(process)
        return process

    def command(self, program, *more, port=0):
        """Start the guide's command line for a program."""
        (line,) = re.findall(rf"^{program} .*", GUIDE, re.MULTILINE)
        return self.start("-m", *line.replace("8000", str(port)).split(), *more)

    def serve(self, program, *more):
        """Start a web server, and return its process and its port."""
        port = free_ports(1)
        process = self.command(program, *more, port=port)
        wait_for(lambda: post(port, {}, "/") == 404, self.log)
        return process, port

    def log(self):
        return (self.folder / "log").read_text()

    def handled(self):
        return [json.loads(line) for line in (self.folder / "handled.jsonl").read_text().split("\n")[:-1]]

    def close(self):
        for process in self.processes:
            end(process)


def post(port, reading, path="/readings"):
    """Return the status of the response, or None if nothing listens."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_LIMIT_S)
    try:
        connection.request("POST", path, json.dumps(reading), {"Content-Type": "application/json"})
        return connection.getresponse().status
    except ConnectionRefusedError:
        return None
    finally:
        connection.close()
