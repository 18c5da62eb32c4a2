"""Benchmarks of `kittiwake edge`. `python -m bench.edge NAME` runs the module NAME."""
