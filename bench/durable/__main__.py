import sys

from bench.durable.command import main

if __name__ == "__main__":
    sys.exit(main())
