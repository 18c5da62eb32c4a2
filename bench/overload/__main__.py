import sys

from bench.overload.command import main

if __name__ == "__main__":
    sys.exit(main())
