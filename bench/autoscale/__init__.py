"""Measures how a cluster follows its load. `docs/benchmarks/scaling.md` describes the method."""
