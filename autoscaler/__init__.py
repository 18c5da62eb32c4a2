"""Decides how many slices each layer has. `actors/supervision/autoscaling.py` runs it; nothing here does input or
output."""
