"""The web process: a live map for visitors and a console for operators. It is an ordinary client of the cluster.

    site.py                 what the parts of the server share
    server.py               the HTTP server, and which part answers which path
    guard.py                which requests are answered, and the security headers of each answer
    files.py                the files of page/, served from memory
    output.py, users.py     the cluster's matched output and its users, as this process reads them
    history/                the past of each station, for charts
    console/                the operators' console
    vendor.py               copies the page's libraries from npm

The manual is README.md beside this file.
"""
