import sys

from bench.common.machine_lock import run_alone
from bench.wide.command import main

if __name__ == "__main__":
    sys.exit(run_alone(main))
