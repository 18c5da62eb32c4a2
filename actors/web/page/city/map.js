// The map; the only file that uses Leaflet. Leaflet treats strings as HTML, so always pass it elements.
import { fetchPatiently } from "./fetching.js";
import { classOf, covers, isBeyond } from "./levels.js";
import { matching } from "./search.js";
import { Trails } from "./trails.js";
import { markText, say, timeText } from "./words.js";
/** @import { About, Area, Coverage, Mark, Place, Scene } from "./types" */

const L = window.L;
/** Maximum number of markers. If more stations are in view, the worst are drawn. */
export const MARKS_MAX = 400;
/** Overlapping markers are spread apart only if there are at most this many. */
const SPREAD_MAX = 100;
/** Markers show their names if there are at most this many in view. */
const NAMED_MAX = 60;
const FEATURE_KINDS = ["land", "around", "water", "river", "park", "road", "street"];

/** A background of lines, each crossing labelled with its coordinates. */
class Grid extends L.GridLayer {
  /** @param {L.Coords} tile */
  createTile(tile) {
    const { lat, lng } = this._map.unproject(tile.scaleBy(this.getTileSize()), tile.z).wrap();
    const digits = Math.ceil(tile.z / 4);
    const element = Object.assign(document.createElement("div"), { className: "cell" });
    element.dataset.corner = `${lat.toFixed(digits)}°, ${lng.toFixed(digits)}°`;
    return element;
  }
}

export class CityMap {
  /** The `city` and `credit` fields of the outline file. */
  outline = { name: "", credit: "" };
  /** Whether there are more stations in view than marks. */
  crowded = false;

  /** @type {Map<string, { marker: L.Marker, disc: HTMLElement }>} */
  #drawn = new Map();
  /** @type {L.LatLngBounds | null} All stations seen so far. */
  #extent = null;
  /** Whether the view still fits itself to the stations; it stops when the visitor moves it. */
  #automatic = true;
  #fitting = false;
  #hasOutline = false;
  #layout = "";
  #coverage = { text: "null", layer: L.layerGroup() };
  #trails = new Trails();
  #lines = {
    trails: L.polyline(/** @type {Place[][]} */ ([]), { className: "trail", pane: "coverage", interactive: false }),
    track: L.polyline([], { className: "track", pane: "coverage", interactive: false }),
  };
  /** @type {string | null} The selected station, once it has been brought into view. */
  #revealed = null;
  /** @type {L.Layer[]} The grid of coordinates, which is the background until there is an outline. */
  #grid = [];
  #map;
  #about;
  #on;

  /**
   * @param {HTMLElement} element
   * @param {About} about
   * @param {{ moved: () => void, picked: (station: string) => void, redraw: () => void }} on
   */
  constructor(element, about, on) {
    this.#about = about;
    this.#on = on;
    const animated = !matchMedia("(prefers-reduced-motion: reduce)").matches;
    const map = (this.#map = L.map(element, {
      attributionControl: false,
      zoomControl: false,
      trackResize: false,
      zoomSnap: 0.1,
      minZoom: 1,
      maxZoom: 18,
      zoomAnimation: animated,
      inertia: animated,
      renderer: L.svg({ padding: 1 }),
    }).setView([30, 0], 2));
    L.control.zoom({ position: "topright", zoomInTitle: say("zoom.in"), zoomOutTitle: say("zoom.out") }).addTo(map);
    map.getPane("mapPane")?.setAttribute("aria-hidden", "true"); // the station list has the same content
    map.createPane("coverage").style.zIndex = "450"; // above the outline, below the stations
    this.#coverage.layer.addTo(map);
    if (about.tiles) L.tileLayer(about.tiles).addTo(map);
    else this.#grid = [new Grid().addTo(map)];
    for (const line of Object.values(this.#lines)) line.addTo(map);
    map.on("moveend", () => {
      if (this.#fitting) return;
      this.#automatic = false;
      on.moved();
    });
    new ResizeObserver(() => {
      this.#fit(this.#automatic ? this.#extent : null);
      on.redraw();
    }).observe(element);
    this.#loadOutline([]);
  }

  /** @returns {Area} The visible area, rounded to about ten metres. */
  get area() {
    const view = this.#map.getBounds();
    /** @type {(degrees: number, most: number) => number} */
    const edge = (degrees, most) => Number(Math.max(-most, Math.min(most, degrees)).toFixed(4));
    return [edge(view.getSouth(), 90), edge(view.getWest(), 180), edge(view.getNorth(), 90), edge(view.getEast(), 180)];
  }

  /**
   * Bring an area into view; null for all stations.
   * @param {Area | null} area
   */
  frame(area) {
    this.#automatic = !area;
    this.#fit(area ? L.latLngBounds([area[0], area[1]], [area[2], area[3]]) : this.#extent);
  }

  /**
   * @param {Scene} scene
   * @param {Pick<import("./types").Choices, "station" | "find">} choices
   */
  draw({ picture, marks }, { station: selected, find }) {
    this.#trails.update(marks);
    const found = find ? new Set(matching(marks, find).map(({ name }) => name)) : null;
    /** @type {{ name: string, place: [number, number], mark?: Mark }[]} */
    const stations = marks.flatMap((mark) => (mark.place ? [{ name: mark.name, place: mark.place, mark }] : []));
    for (const [name, latitude, longitude] of picture?.others ?? []) {
      if (latitude !== null && longitude !== null && !picture?.rows.has(name)) {
        stations.push({ name, place: [latitude, longitude] });
      }
    }
    if (picture?.question.area) this.#automatic = false;
    this.#include(stations.map(({ place }) => place));
    this.#reveal(selected, stations.find(({ name }) => name === selected)?.place);
    /** @param {string} name */
    const isWanted = (name) => name === selected || Boolean(found?.has(name));
    stations.sort((a, b) => +isWanted(b.name) - +isWanted(a.name));
    const view = this.area;
    const inView = stations.length > MARKS_MAX ? stations.filter(({ place }) => covers(view, ...place)) : stations;
    this.crowded = inView[MARKS_MAX]?.mark !== undefined;
    // On a dense map the worst markers go on top. Otherwise they go below, so their glow does not tint the others.
    const dense = this.#map.getContainer().classList.toggle("dense", inView.length > SPREAD_MAX);
    const visible = inView.filter(({ place }) => covers(view, ...place)).length;
    const isFleet = this.#trails.moving || Object.keys(this.#about.noun).length > 0;
    // A name needs about 80 by 60 pixels.
    const { x, y } = this.#map.getSize();
    const fitting = Math.min(NAMED_MAX, (x * y) / 4800);
    const beyond = new Set(marks.filter(isBeyond).map(({ name }) => name));
    const wanted = found ?? (!isFleet ? new Set() : visible > fitting ? beyond : null);
    /** @param {string} name */
    const isNamed = (name) => !wanted || (wanted.size <= fitting && wanted.has(name));
    const trailed = dense ? [] : inView.filter(({ name }) => !found || found.has(name));
    this.#lines.trails.setLatLngs(trailed.map(({ name }) => this.#trails.of(name)).filter(({ length }) => length > 1));

    const unused = new Set(this.#drawn.keys());
    for (const { name, place, mark } of inView.slice(0, MARKS_MAX)) {
      unused.delete(name);
      const { marker, disc } = this.#drawn.get(name) ?? this.#add(name, place);
      if (!marker.getLatLng().equals(place)) marker.setLatLng(place);
      marker.setZIndexOffset(1000 * (isWanted(name) || (wanted && isNamed(name)) ? 9 : mark ? 4 + (dense ? 1 : -1) * (mark.level ?? 0) : 0));
      disc.className = `disc ${mark ? classOf(mark) : "other"}${name === selected ? " selected" : ""}`;
      disc.classList.toggle("named", Boolean(mark) && isNamed(name));
      disc.classList.toggle("faded", found !== null && !isWanted(name));
      const text = mark ? markText(mark) : "";
      disc.textContent = text.length > 12 && mark?.state ? `${text.slice(0, 11)}…` : text;
      disc.title = mark ? timeText(mark.time, "short") : say("not-measured");
      disc.dataset.time = String(mark?.time ?? "");
    }
    for (const name of unused) {
      this.#drawn.get(name)?.marker.remove();
      this.#drawn.delete(name);
    }
    this.#spread();
  }

  /**
   * Draw the way that a station has taken: its stored positions, and then its current one.
   * @param {[time: number, ...Place][]} stored
   * @param {Mark | undefined} mark
   */
  drawTrack(stored, mark) {
    const places = stored.map(([, ...place]) => place);
    const isNewer = mark?.place && places.length && mark.time >= stored[stored.length - 1][0];
    this.#lines.track.setLatLngs(isNewer && mark.place ? [...places, mark.place] : places);
  }

  /**
   * Bring a newly selected station into view.
   * @param {string | null} selected
   * @param {Place | undefined} place
   */
  #reveal(selected, place) {
    if (selected === this.#revealed || (selected !== null && !place)) return;
    this.#revealed = selected;
    // Not now, because moving the map draws the page.
    if (place) requestAnimationFrame(() => covers(this.area, ...place) || this.#map.panTo(place));
  }

  /**
   * Draw the sources as rings or frames, and shade the gaps; null removes them.
   * @param {Coverage | null} coverage
   */
  drawCoverage(coverage) {
    if (this.#coverage.text === (this.#coverage.text = JSON.stringify(coverage))) return;
    const layer = this.#coverage.layer.clearLayers();
    if (!coverage?.area) return;
    /** @type {(box: Area) => [number, number][]} */
    const corners = ([south, west, north, east]) => [[south, west], [north, east]];
    /** @param {string} className */
    const style = (className) => ({ className, pane: "coverage", interactive: false, radius: 6 });
    L.rectangle(corners(coverage.area), style("examined")).addTo(layer);
    for (const gap of coverage.gaps) L.rectangle(corners(gap), style("gap")).addTo(layer);
    for (const box of coverage.sources) {
      const isPoint = box[0] === box[2] && box[1] === box[3];
      (isPoint ? L.circleMarker([box[0], box[1]], style("source")) : L.rectangle(corners(box), style("source"))).addTo(layer);
    }
    this.#include(coverage.sources.flatMap(corners));
  }

  /**
   * @param {string} name
   * @param {[number, number]} place
   */
  #add(name, place) {
    const disc = document.createElement("span");
    disc.dataset.station = name;
    const marker = this.#pin(disc, place, "markerPane").on("click", () => this.#on.picked(name));
    this.#drawn.set(name, { marker, disc });
    return { marker, disc };
  }

  /**
   * @param {HTMLElement} element
   * @param {L.LatLngExpression} place
   * @param {string} pane
   */
  #pin(element, place, pane) {
    const icon = L.divIcon({ html: element, className: "pin", iconSize: [0, 0] });
    return L.marker(place, { icon, pane, keyboard: false, interactive: pane === "markerPane" }).addTo(this.#map);
  }

  /** Push marks that overlap apart, each by at most its own width. */
  #spread() {
    const width = 2.45 * parseFloat(getComputedStyle(this.#map.getContainer()).fontSize);
    const drawn = [...this.#drawn.values()];
    const homes = drawn.map(({ marker }) => this.#map.project(marker.getLatLng()));
    if (this.#layout === (this.#layout = `${width} ${homes}`)) return;
    // Add a small offset, so that stations at identical positions can be pushed apart.
    const points = homes.map((home, index) => home.add([Math.cos(index) / 10, Math.sin(index) / 10]));
    for (let round = 0; round < 20 && points.length <= SPREAD_MAX; round++) {
      for (let a = 0; a < points.length; a++) {
        for (let b = 0; b < a; b++) {
          const distance = points[a].distanceTo(points[b]);
          if (distance >= width || !distance) continue;
          const push = points[a].subtract(points[b]).multiplyBy((width - distance) / distance / 2);
          [points[a], points[b]] = [points[a].add(push), points[b].subtract(push)];
        }
      }
    }
    drawn.forEach(({ disc }, index) => {
      const share = Math.min(1, width / points[index].distanceTo(homes[index]));
      const { x, y } = points[index].subtract(homes[index]).multiplyBy(share).round();
      disc.style.translate = `${x}px ${y}px`;
    });
  }

  /**
   * Extend the bounds to these positions. They never shrink, so the map stays still when the pollutant changes.
   * @param {[number, number][]} places
   */
  #include(places) {
    if (places.every((place) => this.#extent?.contains(place))) return;
    // Moving stations extend the bounds with every reading. The view changes only when one is about to leave it.
    const inner = this.#map.getBounds().pad(-0.04);
    const stays = this.#trails.moving && this.#extent && places.every((place) => inner.contains(place));
    this.#extent = this.#extent?.extend(L.latLngBounds(places)) ?? L.latLngBounds(places);
    if (this.#automatic && !stays) this.#fit(this.#extent);
    this.#loadOutline(places);
  }

  /**
   * Adapt to the element's size, and show these bounds if there are any.
   * @param {L.LatLngBounds | null} bounds
   */
  #fit(bounds) {
    this.#fitting = true;
    const { x, y } = this.#map.invalidateSize({ animate: false }).getSize();
    // On a phone, the buttons and the legend cover a larger share of the map.
    const [top, bottom] = [Math.max(0.1 * y, 68), Math.max(0.16 * y, 88)];
    /** @type {L.FitBoundsOptions} */
    const roomy = { paddingTopLeft: [0.08 * x, top], paddingBottomRight: [0.08 * x, bottom], maxZoom: 16 };
    if (bounds && x && y) this.#map.fitBounds(bounds, { animate: false, ...(this.#automatic ? roomy : {}) });
    this.#fitting = false;
  }

  /**
   * Draw the configured outline, or the bundled one that contains all these positions.
   * @param {[number, number][]} places
   */
  async #loadOutline(places) {
    /** @param {number[]} bbox */
    const holdsAll = ([west, south, east, north]) =>
      places.length && places.every((place) => covers([south, west, north, east], ...place));
    const chosen = this.#about.outlines.find(({ bbox }) => !bbox || holdsAll(bbox));
    if (!chosen || this.#hasOutline) return;
    this.#hasOutline = true;
    const outline = await fetchPatiently(new URL(`../${chosen.url}`, import.meta.url));
    const layer = L.geoJSON(outline, {
      interactive: false,
      style: (feature) => {
        const plain = this.#about.tiles || feature?.geometry.type.includes("Line") ? "border" : "land";
        return { className: FEATURE_KINDS.find((kind) => kind === feature?.properties?.kind) ?? plain };
      },
      pointToLayer: (feature, place) => {
        const label = document.createElement("span");
        label.className = "place";
        label.dataset.name = feature.properties?.name ?? "";
        return this.#pin(label, place, "shadowPane");
      },
    }).addTo(this.#map);
    for (const grid of this.#grid) grid.remove();
    this.outline = { name: outline.city ?? "", credit: outline.credit ?? "" };
    if (this.#automatic && !this.#extent) {
      const box = outline.bbox;
      this.#fit(box?.length === 4 ? L.latLngBounds([box[1], box[0]], [box[3], box[2]]) : layer.getBounds());
    }
    this.#on.redraw();
  }
}
