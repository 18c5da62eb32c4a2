"""Filters as data: how they are parsed, padded and counted. `subscribing/` decides when.

filter_task      tasks that parse and normalise filters
filter_quota     limits the total size of a user's filters
context_filters  one client's filters with `$names`: their padded form, and the exact check of their matches
"""
