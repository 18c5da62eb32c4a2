"""The web process: a live map for visitors and a console for operators. It is an ordinary client of the cluster.

    server, site     the HTTP server, and the state that its routes share
    guard            Host and Origin checks, and security headers
    files            serves the static files in page/ from memory
    visitors         the map's login, and one view for each user
    sessions         the browser sessions of the map and the console
    session_records  stores them, so that they survive a restart
    city, about      one user's view of the live map, and the map's settings
    map_files        detects a change of the files with its limits and its outline
    portal/          the live map's state, without I/O
    sockets, feed    connect portal/ to the browsers and to the cluster
    alarms           lists the times when stations crossed a limit
    conditions       lists the alarms of the cluster's conditions
    alarm_keys       prints an alarm's key without the parts that would locate a hidden device
    zones            their zones, and who may see them
    whereabouts      whether a visitor sees where an alarm's device is
    notifiable       whether a visitor can get any alarm
    push/            sends those alarms to visitors' phones
    coverage         lists the announced sources, and the gaps between them
    history/         each station's past readings, for charts
    console/         the operators' console
    api/             the HTTP API
    output, users    read the cluster's matched output and its users file
    listening        the server's listening socket
    bodies           reads request bodies and writes long lists, also for NGSI-v2
    runner           serves an application on a socket, also for NGSI-v2
    child, __main__  run the server as a child process of `kittiwake up` or `demo`
    addresses        the URLs that those commands print

See docs/reference/web.md.
"""
