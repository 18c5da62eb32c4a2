"""Reads the area of `within` and the zones of `in_zone` from files, before a filter is sent to a cluster.

    features      reads the features of a GeoJSON or WKT file, as map tools write it
    paging        detects a file that is only a part of a server's reply
    names         decides what a feature is called
    shapes        makes an area or a set of zones of the features
    files         replaces `@FILE` in a filter by that area or set
    stored_names  keeps the names of a configured condition's stored zones

Only commands, the loader of a configuration and the SDK read these files. A broker reads no file for a filter.
"""
