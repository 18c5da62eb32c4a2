"""Helpers of `actors/launch.py`: checks before a start, the local Ray head, and the registry of running clusters."""
