"""Reads the area of `within` and the zones of `in_zone` from files, before a filter is sent to a cluster.

    features  reads the features of a GeoJSON or WKT file, as map tools write it
    naming    names the features, and makes an area or a set of zones of them
    files     replaces `@FILE` in a filter by that area or set

Only commands, the loader of a configuration and the SDK use this package. A broker reads no file for a filter.
"""
