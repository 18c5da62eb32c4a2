import sys

from bench.autoscale.command import main

if __name__ == "__main__":
    sys.exit(main())
