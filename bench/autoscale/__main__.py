import sys

from bench.autoscale.command import main
from bench.common.machine_lock import run_alone

if __name__ == "__main__":
    sys.exit(run_alone(main))
