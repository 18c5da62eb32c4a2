"""Load generators, the delivery oracle and reporting that several benchmarks share."""
