"""Filters as data: how they are parsed, padded and counted. `subscribing/` decides when."""
