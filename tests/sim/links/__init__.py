"""Simulates three clusters that are linked in both directions around a ring: `python -m tests.sim.links`."""
