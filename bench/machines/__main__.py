import sys

from bench.machines.command import main

if __name__ == "__main__":
    sys.exit(main())
