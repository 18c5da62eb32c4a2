"""GeoJSON for tests of area files."""

import json

RING = [[24, 60], [25, 60], [25, 61], [24, 60]]


def feature(properties=None, ring=RING, east=0, **members):
    geometry = {"type": "Polygon", "coordinates": [[[x + east, *rest] for x, *rest in ring]]}
    return {"type": "Feature", "properties": properties, "geometry": geometry, **members}


def collection(*features, crs=None):
    named = crs and {"type": "name", "properties": {"name": crs}}
    return json.dumps({"type": "FeatureCollection", "crs": named, "features": features}, ensure_ascii=False)
