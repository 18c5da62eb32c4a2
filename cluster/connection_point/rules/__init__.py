"""Runs the rules of subscriptions, and named conditions. The rules themselves are in `cluster/folding/`."""
