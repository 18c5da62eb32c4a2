"""The console at `/cluster`, where operators and customers run their fleet.

    routes        the console's HTTP API
    requests      how a screen declares its requests, and the guard for changes
    key, access   authentication, by the console key or as a user, and what the caller may do
    sharing       shares answers and subscriptions among the open consoles
    selections    remembers the alarms or sessions that a dialog has counted
    watch         polls the coordinator once for all open consoles, and keeps an hour of samples
    health        the Health screen: the verdict, and a summary of each part
    own_findings  the part of the verdict that a restricted user gets
    sinks         the Sinks screen, which also tests sinks and resends dead letters
    clients       the Clients screen, which also disconnects clients and deletes sessions
    devices/      the Devices screen
    alarms/       the Alarms screen
    overview      builds the Cluster and Size screens
    rates         averages the rates on those screens, so that the layers agree
    publications  reads recent publications from the matched output
    trying        the Try screen: explains a filter, and tests it on recent and live publications
    why           the Why screen: finds a publication, and traces its delivery to one client
    stops         presents that trace as five stages, from published to consumed

The browser code is in `page/console/`. See docs/reference/console.md.
"""
