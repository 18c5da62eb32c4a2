"""Tests of the manual: its examples run, its links resolve, and its generated pages are current."""
