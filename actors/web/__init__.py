"""The web process: a live map for visitors and a console for operators. It is an ordinary client of the cluster.

    site.py                 what the parts of the server share
    server.py               the HTTP server, and which part answers which path
    guard.py                which requests are answered, and the security headers of each answer
    files.py                the files of page/, served from memory
    city.py, about.py       the paths of the visitors' page, and what it offers
    sockets.py, feed.py     the shell of `actors/web/portal/`: browsers on one side, subscriptions on the other
    alarms.py               when stations crossed a limit
    output.py, users.py     the cluster's matched output and its users, as this process reads them
    history/                the past of each station, for charts
    console/                the operators' console
    listening.py, connecting.py
                            the page's own port, and its way to the cluster
    child.py, __main__.py   the process as a child of `kittiwake up` and `demo`; addresses.py: what they print of it
    vendor.py               copies the page's libraries from npm

The manual is README.md beside this file.
"""
