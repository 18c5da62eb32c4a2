"""The operators' read-only console at `/cluster`.

    routes        the console's HTTP API
    key, access   authentication, by the console key or as a user with the role `operator`
    watch         polls the coordinator once for all open consoles, and keeps an hour of samples
    overview      builds the Cluster and Size screens
    rates         averages the rates on those screens, so that the layers agree
    publications  reads recent publications from the matched output
    trying        the Try screen: explains a filter, and tests it on recent and live publications
    why           the Why screen: finds a publication, and traces its delivery to one client
    stops         presents that trace as five stages, from published to consumed

The browser code is in `page/console/`. See docs/reference/web.md.
"""
