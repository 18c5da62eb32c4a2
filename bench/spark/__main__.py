import sys

from bench.spark.command import main

if __name__ == "__main__":
    sys.exit(main())
