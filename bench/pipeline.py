"""An alias for `python -m bench.throughput`."""

from bench.throughput import main

if __name__ == "__main__":
    raise SystemExit(main())
