"""The operators' console at `/cluster`. It only reads.

    key.py, access.py   who may look: the holder of the key, and users with the role `operator`
    routes.py           the requests of the page, and which part answers each
    watch.py            asks the coordinator once for all who look, and remembers the last hour
    overview.py         the screens Cluster and Size, from the coordinator's documents
    publications.py     the last publications, from the matched output
    trying.py           the screen Try: a filter's meaning, its share of the last publications, live matches
    why.py              the screen Why: finds a publication, and asks what became of it for one client
    stops.py            these facts as five stops, from published to consumed

The page's own files are in `page/console/`. The manual is README.md beside this file.
"""
