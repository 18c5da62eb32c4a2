import sys

from bench.slow.command import main

if __name__ == "__main__":
    sys.exit(main())
