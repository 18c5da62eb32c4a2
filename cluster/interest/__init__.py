"""Sources, the readings that they announce, and whether any subscription wants those readings.

announcement   what a source may publish, and whether a filter can match any of it
boxes          finds the sources and filters that may overlap
merged         merges the filters that want a source into one small filter
answers        compares and merges what is wanted of a source
cards          describes a source to those who search for sources
directory      the list of all sources at a connection point, and a client's copy
selection      chooses which sources a subscription keeps awake
gaps           finds the parts of an area that no source covers
"""
