"""Runs the tests of an earlier release against this source. docs/internals/releasing.md describes the check."""
