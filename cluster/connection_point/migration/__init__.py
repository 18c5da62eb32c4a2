"""Moves clients, durable sessions and rule state away from a connection point that is leaving."""
