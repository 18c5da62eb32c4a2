"""An alias for `python -m bench.spark.exit_point`."""

from bench.spark.exit_point import main

if __name__ == "__main__":
    raise SystemExit(main())
