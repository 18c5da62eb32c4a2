// The background outside local outlines: the countries of the world, and a grid of coordinates. Loaded at first use.
import "../vendor/topojson-client.js";
import { fetchPatiently } from "./fetching.js";
import { pin, placeLabel } from "./markers.js";
/** @import { Place } from "./types" */

const L = window.L;
/** From this zoom on, the world's coasts are too coarse: they would put a harbour town into the sea. */
const WORLD_ZOOM_MAX = 11;

/** A background of lines, each crossing labelled with its coordinates. */
class Grid extends L.GridLayer {
  /** @param {L.Coords} tile */
  createTile(tile) {
    const { lat, lng } = this._map.unproject(tile.scaleBy(this.getTileSize()), tile.z).wrap();
    const digits = Math.ceil(tile.z / 4);
    const element = Object.assign(document.createElement("div"), { className: "cell" });
    element.append(placeLabel(`${lat.toFixed(digits)}°, ${lng.toFixed(digits)}°`));
    return element;
  }
}

export class World {
  #countries = L.layerGroup();
  /** The countries again, one turn to the east and to the west, for a view across 180°. */
  #beyond = L.layerGroup();
  #grid = new Grid({ minZoom: 7 });
  #requested = false;
  #map;
  #loaded;

  /**
   * @param {L.Map} map
   * @param {() => void} loaded
   */
  constructor(map, loaded) {
    this.#map = map;
    this.#loaded = loaded;
    map.createPane("world").style.zIndex = "150"; // below the grid
    this.#grid.on("load", loaded);
  }

  /**
   * Show the layers that suit the zoom, or none. Return whether the countries are among them.
   * @param {boolean} wanted
   */
  draw(wanted) {
    const map = this.#map;
    const hasCountries = map.getContainer().classList.toggle("world", wanted && map.getZoom() < WORLD_ZOOM_MAX);
    map[wanted ? "addLayer" : "removeLayer"](this.#grid);
    map[hasCountries ? "addLayer" : "removeLayer"](this.#countries);
    const crosses = Math.abs(map.getCenter().lng) > 120;
    map[hasCountries && crosses ? "addLayer" : "removeLayer"](this.#beyond);
    if (hasCountries && !this.#requested) this.#load();
    return hasCountries;
  }

  async #load() {
    this.#requested = true;
    const atlas = await fetchPatiently(new URL("../vendor/world-atlas.json", import.meta.url));
    const renderer = L.svg({ pane: "world", padding: 1 });
    const countries = topojson.feature(atlas, atlas.objects.countries).features.map(({ geometry, properties }) => {
      const parts = (geometry.type === "Polygon" ? [geometry.coordinates] : geometry.coordinates).map((rings) => rings.map(ringOf));
      for (const turn of [0, -360, 360]) {
        const turned = parts.map((rings) => rings.map((ring) => ring.map(([north, east]) => L.latLng(north, east + turn))));
        (turn ? this.#beyond : this.#countries).addLayer(L.polygon(turned, { className: "country", interactive: false, renderer }));
      }
      const [mainland] = parts.map(([outer]) => outer).sort((a, b) => sizeOf(b) - sizeOf(a));
      return { name: properties?.name, mainland, size: sizeOf(mainland) };
    });
    // Where names collide, the earlier one is shown.
    for (const { name, mainland } of countries.sort((a, b) => b.size - a.size)) {
      this.#countries.addLayer(pin(placeLabel(name), L.PolyUtil.polygonCenter(mainland, L.CRS.EPSG3857), "shadowPane"));
    }
    this.#loaded();
  }
}

/**
 * Convert a ring. One that crosses the date line continues east of it, or it would be drawn across the whole map.
 * @param {number[][]} ring
 * @returns {Place[]}
 */
function ringOf(ring) {
  const crosses = ring.some(([east, north], index) => north > -60 && index && Math.abs(east - ring[index - 1][0]) > 180);
  return ring.map(([east, north]) => [north, crosses && east < 0 ? east + 360 : east]);
}

/** @param {Place[]} ring */
function sizeOf(ring) {
  const box = L.latLngBounds(ring);
  return (box.getEast() - box.getWest()) * (box.getNorth() - box.getSouth());
}
