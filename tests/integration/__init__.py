"""Tests with a real broker or server on loopback, without Ray or Spark. The folders mirror the source."""
