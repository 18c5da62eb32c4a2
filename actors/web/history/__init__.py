"""The past of each station, for the page's charts: an index in SQLite that follows the matched output.

    index.py        the SQLite file: readings, hourly sums, and how far the output was read
    thinning.py     a span of time as at most 2,000 points
    follower.py     fills the index with what visitors may see, and answers from it
    sheet.py        points as CSV, and the name of that file
    routes.py       `GET /history` and `GET /history.csv`

The manual is README.md beside this file.
"""

from actors.web.history.follower import History
from actors.web.history.routes import HISTORY, install

__all__ = ["HISTORY", "History", "install"]
