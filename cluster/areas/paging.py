"""Detects a GeoJSON file that has only a part of a layer, because the server stopped at its limit.

A file may hold several pages. Each but the last then says that more follows.
"""

from collections.abc import Mapping
from typing import Any

from cluster.errors import FilterError
from cluster.helpers.quantities import plural

_TOTALS = ("numberMatched", "totalFeatures")  # of WFS 2 and OGC API, and of GeoServer


def check_complete(documents: list[Any]) -> None:
    """Raise FilterError if the pages of an ArcGIS server, a WFS or an OGC API say that features are missing."""
    pages = [one for one in documents if isinstance(one, Mapping) and isinstance(one.get("features"), list | tuple)]
    if pages and (sign := _sign_of_more(pages)):
        raise FilterError(
            f"it is only a part of the server's layer: {sign}. Export the whole layer, or append the other pages to the"
            " file (ArcGIS: resultOffset; WFS: startIndex; OGC API: the link 'next')"
        )


def _sign_of_more(pages: list[Mapping[str, Any]]) -> str:
    count, last = sum(len(page["features"]) for page in pages), pages[-1]
    totals = [page[key] for page in pages for key in _TOTALS if type(page.get(key)) is int]  # it may be "unknown"
    if totals:  # some servers give even a full last page a link to the next
        return f"it has {count:,} of {max(totals):,} features" if count < max(totals) else ""
    if any(isinstance(one, Mapping) and one.get("exceededTransferLimit") for one in (last, last.get("properties"))):
        return f"it has exceededTransferLimit after {plural(count, 'feature')}"
    links = last["links"] if isinstance(last.get("links"), list | tuple) else ()
    if last["features"] and any(isinstance(link, Mapping) and link.get("rel") == "next" for link in links):
        return f"it links to a next page after {plural(count, 'feature')}"
    return ""
