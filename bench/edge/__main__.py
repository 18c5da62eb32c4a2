import logging
import sys
from importlib import import_module

from bench.common.machine_lock import run_alone

COMMANDS = ("drain", "bytes", "day")

if __name__ == "__main__":
    if not sys.argv[1:] or sys.argv[1] not in COMMANDS:
        sys.exit(f"usage: python -m bench.edge {{{','.join(COMMANDS)}}} [--help]")
    logging.getLogger("kittiwake").setLevel(logging.ERROR)  # the clients would report every cut and kill
    sys.exit(run_alone(lambda: import_module(f"bench.edge.{sys.argv[1]}").main(sys.argv[2:])))
