"""Deterministic simulator: runs the real state machines in one thread, with a seeded network and clock."""
