"""Runs a state machine on an event loop, and connects it to its peers."""
