// The map: its view, its local outline, and the lines on it. `markers.js` and `world.js` draw the rest.
import { fetchPatiently } from "./fetching.js";
import { covers } from "./levels.js";
import { Markers, pin, placeLabel } from "./markers.js";
import { matching } from "./search.js";
import { Trails } from "./trails.js";
import { isAir, say } from "./words.js";
/** @import { Station } from "./markers.js" */
/** @import { About, Area, Coverage, Mark, Place, Scene } from "./types" */

const L = window.L;
const FEATURE_KINDS = ["land", "around", "water", "river", "park", "road", "street"];
/** From this zoom on, a local outline that is in view replaces the world. */
const LOCAL_ZOOM = 8;
const TRAILS_MAX = 100;
/** A shorter track, in metres, is the noise of a GPS receiver. */
const TRACK_M_MIN = 100;
/** If all stations are further than this from Greenwich, in degrees of longitude, the map continues across 180°. */
const PACIFIC = 120;

/** @type {(place: Place, longitude: number) => Place} Move a place by whole turns, to be nearest to a longitude. */
const nearest = ([north, east], longitude) => [north, east + 360 * Math.round((longitude - east) / 360)];

/**
 * Return a line that takes the short way at each step, and ends near a longitude.
 * @param {Place[]} places
 * @param {number} [longitude]
 */
function shortWay(places, longitude = places.at(-1)?.[1] ?? 0) {
  return [...places].reverse().map((place) => {
    const moved = nearest(place, longitude);
    longitude = moved[1];
    return moved;
  }).reverse();
}

export class CityMap {
  /** The `city` and `credit` fields of the outline file. */
  outline = { name: "", credit: "" };
  showsCountries = false;
  markers;

  /** @type {L.LatLngBounds | null} */
  #outlineBounds = null;
  #hasOutline = false;
  /** @type {import("./world.js").World | undefined} */
  #world;
  /** @type {L.LatLngBounds | null} All stations seen so far. */
  #extent = null;
  /** @type {L.LatLngBounds | null} The area of a link, until the visitor moves the view. */
  #framed = null;
  /** Whether the view still fits itself to the stations; it stops when the visitor moves it. */
  #automatic = true;
  #fitting = false;
  /** Whether the view follows the selected station's track; it stops when the visitor moves it. */
  #following = false;
  /** @type {L.LatLngBounds | null} The track that the view has been fitted to. */
  #followed = null;
  /** @type {string | null} */
  #selected = null;
  #coverage = { text: "null", layer: L.layerGroup() };
  #trails = new Trails();
  #lines = {
    trails: L.polyline(/** @type {Place[][]} */ ([]), { className: "trail", pane: "coverage", interactive: false }),
    track: L.polyline([], { className: "track", pane: "coverage", interactive: false }),
  };
  /** @type {string | null} The selected station, once it has been brought into view. */
  #revealed = null;
  /** @type {number | undefined} Where the selected station is drawn. */
  #selectedLongitude;
  #map;
  #about;
  #on;

  /**
   * @param {HTMLElement} element
   * @param {About} about
   * @param {{ moved: () => void, picked: (station: string) => void, redraw: () => void, lazy: import("./types").Lazy }} on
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
    this.markers = new Markers(map, (members) => this.#open(members), () => on.lazy("clusters"));
    for (const line of Object.values(this.#lines)) line.addTo(map);
    map.on("moveend", () => {
      if (this.#fitting) return;
      [this.#automatic, this.#following, this.#followed, this.#framed] = [false, false, null, null];
      on.moved();
    });
    new ResizeObserver(() => {
      this.#fit(this.#followed ?? (this.#automatic ? this.#extent : this.#framed));
      on.redraw();
    }).observe(element);
    this.#loadOutline([]);
  }

  get leaflet() {
    return this.#map;
  }

  /** @returns {Area} The visible area, rounded to about ten metres. */
  get area() {
    const view = this.#map.getBounds();
    const [[south, west], [north, east]] = [view.getSouthWest(), view.getNorthEast()].map(({ lat, lng }) =>
      nearest([Math.max(-90, Math.min(90, lat)), lng], 0).map((degrees) => Number(degrees.toFixed(4))));
    const isWholeTurn = view.getEast() - view.getWest() >= 360 || west === east;
    return isWholeTurn ? [south, -180, north, 180] : [south, west, north, east];
  }

  /**
   * Bring an area into view; null for all stations.
   * @param {Area | null} area
   */
  frame(area) {
    [this.#automatic, this.#following, this.#followed] = [!area, !area && this.#selected !== null, null];
    if (!area) return this.#fit(this.#extent);
    const [south, west, north, east] = area;
    this.#fit((this.#framed = L.latLngBounds([south, west], [north, west > east ? east + 360 : east])));
  }

  /**
   * @param {Scene} scene
   * @param {Pick<import("./types").Choices, "station" | "find" | "area">} choices
   */
  draw({ picture, marks }, { station: selected, find, area }) {
    this.#trails.update(marks);
    const found = find ? new Set(matching(marks, find).map(({ name }) => name)) : null;
    /** @type {Station[]} */
    const stations = marks.flatMap((mark) => (mark.place ? [{ name: mark.name, place: mark.place, mark }] : []));
    for (const [name, latitude, longitude] of picture?.others ?? []) {
      if (latitude !== null && longitude !== null && !picture?.rows.has(name)) {
        stations.push({ name, place: [latitude, longitude] });
      }
    }
    if (stations.every(({ place }) => Math.abs(place[1]) > PACIFIC)) {
      const middle = this.#extent?.getCenter().lng ?? stations[0]?.place[1];
      for (const station of stations) station.place = nearest(station.place, middle);
    }
    if (picture?.question.area) this.#automatic = false;
    this.#include(stations.map(({ place }) => place));
    // The map repeats every 360°. A station that crosses the date line must stay in the copy that is in view.
    const centre = this.#map.getCenter().lng;
    for (const station of stations) station.place = nearest(station.place, centre);
    const selectedPlace = stations.find(({ name }) => name === selected)?.place;
    this.#selectedLongitude = selectedPlace?.[1];
    this.#select(selected, selectedPlace, area !== null);
    if (!this.#map.getSize().x) return; // the map is not on the page yet
    if (picture) this.#drawWorld(); // before that, the view is the whole world, which may not be needed
    const named = this.#trails.moving || !isAir(this.#about);
    this.markers.draw(stations, { selected, found, named });
    const trailed = this.markers.singles.length > TRAILS_MAX ? [] : this.markers.singles;
    this.#lines.trails.setLatLngs(trailed.map(({ name, place }) => shortWay(this.#trails.of(name), place[1])).filter(({ length }) => length > 1));
  }

  /**
   * Draw the way that the selected station has taken, and keep it in view.
   * @param {[time: number, ...Place][]} stored Without stored positions, the track is the station's trail.
   * @param {Mark | undefined} mark
   */
  drawTrack(stored, mark) {
    const places = stored.length || !mark ? stored.map(([, ...place]) => place) : this.#trails.of(mark.name);
    const isNewer = mark?.place && stored.length && mark.located >= stored[stored.length - 1][0];
    const line = shortWay(isNewer && mark.place ? [...places, mark.place] : places, this.#selectedLongitude);
    const track = this.#lines.track.setLatLngs(line).getBounds();
    if (!this.#following || !track.isValid() || track.getSouthWest().distanceTo(track.getNorthEast()) < TRACK_M_MIN) return;
    if (this.#followed && (this.#followed.equals(track) || this.#map.getBounds().pad(-0.04).contains(track))) return;
    this.#fit((this.#followed = track));
    this.#on.redraw();
  }

  /**
   * Bring a newly selected station into view, and return to all stations when none is selected any more.
   * @param {string | null} selected
   * @param {Place | undefined} place
   * @param {boolean} hasArea whether the view selects the stations, so that zooming to a track would hide the others
   */
  #select(selected, place, hasArea) {
    if (selected !== this.#selected) {
      const wasFollowed = this.#followed !== null;
      [this.#selected, this.#following, this.#followed] = [selected, selected !== null, null];
      if (wasFollowed && this.#automatic) this.#fit(this.#extent);
    }
    if (hasArea) [this.#following, this.#followed] = [false, null];
    if (selected === this.#revealed || (selected !== null && !place)) return;
    this.#revealed = selected;
    if (!place) return;
    // Not now, because moving the map draws the page.
    requestAnimationFrame(() => {
      if (this.#map.getBounds().contains(place)) return;
      this.#fitting = !hasArea;
      this.#map.panTo(place, { animate: false });
      this.#fitting = false;
      this.#on.redraw();
    });
  }

  /**
   * Zoom to the members of a cluster, or select the worst if zooming cannot separate them.
   * @param {Station[]} members
   */
  #open(members) {
    const bounds = L.latLngBounds(members.map(({ place }) => place));
    const isSpot = bounds.getSouthWest().equals(bounds.getNorthEast()) || this.#map.getZoom() >= this.#map.getMaxZoom();
    if (isSpot) this.#on.picked(members[0].name);
    else this.#map.fitBounds(bounds.pad(0.3));
  }

  /**
   * Draw the sources and gaps; null removes them.
   * @param {Coverage | null} coverage
   */
  drawCoverage(coverage) {
    const middle = coverage?.area ? (coverage.area[1] + coverage.area[3]) / 2 : 0;
    const turn = Math.round(nearest([0, middle], this.#map.getCenter().lng)[1] - middle);
    if (this.#coverage.text === (this.#coverage.text = JSON.stringify([coverage, turn]))) return;
    const layer = this.#coverage.layer.clearLayers();
    if (!coverage?.area) return;
    this.#include(this.#on.lazy("coverage")?.drawSources(layer, coverage.area, coverage, turn) ?? []);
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
    if (this.#automatic && !stays && !this.#followed) this.#fit(this.#extent);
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
    const isSpot = bounds?.getSouthWest().equals(bounds.getNorthEast()); // a single station needs its surroundings
    /** @type {L.FitBoundsOptions} */
    const roomy = { paddingTopLeft: [0.08 * x, top], paddingBottomRight: [0.08 * x, bottom], maxZoom: isSpot ? 15 : 16 };
    if (bounds && x && y) this.#map.fitBounds(bounds, { animate: false, ...(this.#automatic || this.#followed ? roomy : {}) });
    this.#fitting = false;
  }

  #drawWorld() {
    const isLocal = this.#outlineBounds?.intersects(this.#map.getBounds()) ?? this.#hasOutline;
    const wanted = !this.#about.tiles && !(isLocal && this.#map.getZoom() >= LOCAL_ZOOM);
    const World = wanted && this.#on.lazy("world")?.World;
    if (World) this.#world ??= new World(this.#map, this.#on.redraw);
    this.showsCountries = this.#world?.draw(wanted) ?? false;
  }

  /**
   * Draw the configured outline, or the bundled one that contains all these positions.
   * @param {Place[]} places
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
      pointToLayer: (feature, place) => pin(placeLabel(feature.properties?.name ?? ""), place, "shadowPane"),
    }).addTo(this.#map);
    const box = outline.bbox;
    this.#outlineBounds = box?.length === 4 ? L.latLngBounds([box[1], box[0]], [box[3], box[2]]) : layer.getBounds();
    this.outline = { name: outline.city ?? "", credit: outline.credit ?? "" };
    if (this.#automatic && !this.#extent) this.#fit(this.#outlineBounds);
    this.#on.redraw();
  }
}
