"""Sources, the readings that they announce, and whether any subscription wants those readings.

merged      merges the filters that want a source into one small filter
"""
