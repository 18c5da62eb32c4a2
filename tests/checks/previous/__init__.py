"""Runs the baseline's tests against this source. docs/internals/releasing.md describes the check."""
