// Groups the stations of a crowded map. Loaded at first use; the only file that uses Supercluster.
import "../vendor/supercluster.js";
/** @import { Place } from "./types" */

/**
 * Group the stations that are within `radius` pixels of a group's centre. Groups and members keep the order of `stations`.
 * @template {{ name: string, place: Place }} Station
 * @param {Station[]} stations
 * @param {number} radius
 * @param {number} zoom
 * @returns {{ centre: Station, members: Station[] }[]}
 */
export function clustered(stations, radius, zoom) {
  // Supercluster starts a group at each point that is still free. Going by name keeps the groups still while values
  // change, and drawing a group at that point, not at the mean position, keeps the groups `radius` apart.
  const points = stations.map((station, rank) => ({ station, rank })).sort((a, b) => (a.station.name < b.station.name ? -1 : 1));
  // A single level as large as the map, because the library's levels are whole numbers and the map's are not.
  // The library drops longitudes beyond 180°, which a map of the Pacific has.
  const longitudes = stations.map(({ place }) => place[1]);
  const [west, east] = [Math.min(...longitudes), Math.max(...longitudes)];
  const turn = west < -180 || east > 180 ? (west + east) / 2 : 0;
  const index = new Supercluster({ maxZoom: 0, extent: 256 * 2 ** zoom, radius }).load(
    points.map(({ station: { place } }, id) => ({ type: "Feature", properties: { id }, geometry: { type: "Point", coordinates: [place[1] - turn, place[0]] } })),
  );
  const groups = index.getClusters([-180, -90, 180, 90], 0).map((one) => {
    const leaves = one.properties.cluster ? index.getLeaves(one.properties.cluster_id, Infinity) : [one];
    const ids = leaves.map(({ properties }) => properties.id);
    return { centre: points[Math.min(...ids)].station, ranks: ids.map((id) => points[id].rank).sort((a, b) => a - b) };
  });
  groups.sort((a, b) => a.ranks[0] - b.ranks[0]);
  return groups.map(({ centre, ranks }) => ({ centre, members: ranks.map((rank) => stations[rank]) }));
}
