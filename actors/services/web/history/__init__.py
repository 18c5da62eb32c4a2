"""Each station's past readings, for the page's charts: an SQLite index built from the log of matched publications.

    index      the SQLite file: readings, hourly aggregates, and the read position in the output
    journal    holds new values in the order of their arrival, so that the sorted tables are rarely written
    keeper     keeps the file open between transactions
    timelines  the tables of states, positions and groups
    tracks     selects the positions that a visitor sees under today's settings
    devices    tracks, changes of states, and readings that crossed a limit
    follower   fills the index with the readings that visitors may see, and queries it
    erasing    deletes erased devices from this index and from the console's
    names      the stored names of different customers' stations
    owners     the devices that share a station, of which an erasure must keep the others
    parts      the names and ids of those devices' hidden rows
    thinning   downsamples a time range to at most 2,000 points
    sheet      exports a chart as CSV
    routes     `GET /history`, `GET /history.csv` and `GET /track`

See docs/reference/web.md.
"""

from actors.services.web.history.follower import History
from actors.services.web.history.routes import ChartRoutes, history_of

__all__ = ["ChartRoutes", "History", "history_of"]
