import sys

from bench.devices.command import main

if __name__ == "__main__":
    sys.exit(main())
