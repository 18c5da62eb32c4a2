// The stations' markers and names. The worst are on top, and a crowd is one marker that shows its worst member.
import { classOf, isBeyond } from "./levels.js";
import { severeFirst, severityOf } from "./severity.js";
import { exact, markText, say, timeText } from "./words.js";
/** @import { Mark, Place } from "./types" */

/** @typedef {{ name: string, place: Place, mark?: Mark }} Station A station without a mark lacks the quantity. */
/** @typedef {[left: number, top: number, right: number, bottom: number]} Box In pixels. */
/** @typedef {{ centre: Station, members: Station[] }} Group */
/** @typedef {{ marker: L.Marker, disc: HTMLElement, label: HTMLElement, members: Station[] }} Drawn */

const L = window.L;
/** Up to this many stations in view are pushed apart instead of clustered, if that makes them legible. */
const SPREAD_MAX = 100;
/** If more markers touch, the inner ones have no space for their names. */
const TOUCHING_MAX = 8;
/** With more markers in view, only those that are out of range show their names. */
const NAMED_MAX = 60;
const TEXT_MAX = 12;

export class Markers {
  /** Whether a marker stands for several stations. */
  crowded = false;
  /** @type {Station[]} The stations that have a marker of their own. */
  singles = [];

  /** @type {Map<string, Drawn>} */
  #drawn = new Map();
  /** The zoom at which spreading has failed. Clusters then stay, or moving stations would switch them on and off. */
  #crowdedZoom = NaN;
  #map;
  #clicked;
  #clusters;

  /**
   * @param {L.Map} map
   * @param {(members: Station[]) => void} clicked
   * @param {() => typeof import("./clusters.js") | undefined} clusters loads that module, and returns it once it has arrived
   */
  constructor(map, clicked, clusters) {
    this.#map = map;
    this.#clicked = clicked;
    this.#clusters = clusters;
  }

  /**
   * @param {Station[]} stations worst first
   * @param {{ selected: string | null, found: Set<string> | null, named: boolean }} options
   */
  draw(stations, { selected, found, named }) {
    const map = this.#map;
    const [view, zoom] = [map.getBounds().pad(0.1), map.getZoom()];
    const em = parseFloat(getComputedStyle(map.getContainer()).fontSize) || 15;
    const longest = Math.max(0, ...stations.map(({ mark }) => (typeof mark?.state === "string" ? mark.state.length : 0)));
    const width = Math.max(2.45, 0.6 * Math.min(longest, TEXT_MAX)) * em;
    /** @param {Station} station */
    const isNear = ({ place }) => stations.length <= SPREAD_MAX || view.contains(place);
    /** @param {Station} station */
    const layerOf = ({ name, mark }) => (name === selected ? 0 : !mark ? 3 : found && !found.has(name) ? 2 : 1);
    // A group has the flag of any member, so an alarm need not displace a value that is out of range.
    const ranked = [...new Set([...stations.filter(({ mark }) => mark && isBeyond(mark)), ...severeFirst(stations)])];
    const layers = [0, 1, 2, 3].map((layer) => ranked.filter((station) => layerOf(station) === layer));
    /** @param {Group[]} groups */
    const spreadOut = (groups) => {
      const front = groups.map(({ centre }) => centre).filter((one) => layerOf(one) < 2).sort((a, b) => (a.name < b.name ? -1 : 1));
      const { shifts, legible } = spread(front.map(({ place }) => map.project(place)), width);
      const hasSpace = !named || shifts.filter(({ x, y }) => x || y).length <= TOUCHING_MAX;
      return { shifts: new Map(front.map((station, index) => [station, shifts[index]])), legible: legible && hasSpace };
    };

    let groups = layers.flat().filter(isNear).map((station) => ({ centre: station, members: [station] }));
    let layout = groups.length <= SPREAD_MAX && zoom !== this.#crowdedZoom ? spreadOut(groups) : null;
    this.#crowdedZoom = layout?.legible ? NaN : zoom;
    if (!layout?.legible) {
      const radius = width + 1.75 * em; // with space for the count and a name
      const clustered = this.#clusters()?.clustered;
      const all = clustered && layers.flatMap((layer) => clustered(layer, radius, zoom));
      groups = all?.filter(({ centre }) => isNear(centre)) ?? groups.slice(0, SPREAD_MAX);
      layout = spreadOut(groups);
    }
    const { shifts } = layout;
    this.singles = groups.filter(({ centre, members }) => members.length === 1 && layerOf(centre) < 2).map(({ centre }) => centre);
    this.crowded = groups.some(({ centre, members }) => centre.mark && members.length > 1);
    map.getContainer().classList.toggle("dense", groups.length > NAMED_MAX);

    const before = this.#drawn;
    this.#drawn = new Map();
    const shown = groups.map(({ centre, members }, rank) => {
      const drawn = before.get(centre.name) ?? this.#add(centre.place);
      const [{ name, mark }] = (drawn.members = members);
      const { marker, disc, label } = drawn;
      before.delete(centre.name);
      this.#drawn.set(centre.name, drawn);
      if (!marker.getLatLng().equals(centre.place)) marker.setLatLng(centre.place);
      marker.setZIndexOffset(10_000 * (groups.length - rank)); // Leaflet adds the marker's distance from the top
      disc.className = `disc ${mark ? classOf(mark) : "other"}${name === selected ? " selected" : ""}`;
      disc.classList.toggle("lost", Boolean(mark?.lost) && members.length === 1);
      disc.classList.toggle("faded", found !== null && layerOf(centre) > 1);
      const text = mark ? markText(mark) : "";
      disc.textContent = text.length > TEXT_MAX && mark?.state ? `${text.slice(0, TEXT_MAX - 1)}…` : text;
      disc.title = mark ? timeText(mark.time, "short") : say("not-measured");
      const more = mark && members.length > 1 ? `+${exact(members.length - 1)}` : "";
      const severity = severityOf(members);
      Object.assign(disc.dataset, { station: name, time: mark?.time ?? "", more, severity });
      if (severity) disc.append(Object.assign(document.createElement("i"), { className: "flag", title: say(`severity.${severity}`) }));
      label.dataset.name = name;
      const shift = shifts.get(centre) ?? L.point(0, 0);
      disc.style.translate = `${shift.x}px ${shift.y}px`;
      const isNotable = mark && (isBeyond(mark) || severityOf([mark]) || (members.length === 1 && groups.length <= NAMED_MAX));
      const wantsName = name === selected || (layerOf(centre) === 1 && Boolean(found || (named && isNotable)));
      return { disc, label, shift, wantsName, home: map.latLngToContainerPoint(centre.place), isFront: layerOf(centre) < 2 };
    });
    for (const { marker } of before.values()) marker.remove();

    // All sizes are read before any style is written, so that the browser lays the page out once.
    const size = map.getSize();
    const taken = this.#measured(".leaflet-bar, .layers, footer > *").map(([, box]) => box);
    const places = [...this.#measured(".pin .place"), ...this.#measured(".cell .place")];
    const boxes = shown.map(({ disc, home, shift, isFront }) => {
      const box = boxAt(home.add(shift), disc);
      if (disc.dataset.more) box[1] -= 0.7 * em; // the count is above the disc
      if (isFront) taken.push(box);
      return box;
    });
    const labels = shown.map(({ label, wantsName }, index) => wantsName && claim(boxesAround(boxes[index], label), taken, size));
    shown.forEach(({ disc, label, home }, index) => {
      const box = labels[index];
      disc.classList.toggle("named", Boolean(box));
      if (box) label.style.translate = `${(box[0] + box[2]) / 2 - home.x}px ${(box[1] + box[3]) / 2 - home.y}px`;
    });
    for (const [label, box] of places) label.classList.toggle("free", Boolean(claim([box], taken, size)));
  }

  /**
   * Return the elements on the map that match a selector, with their boxes.
   * @param {string} selector
   * @returns {[Element, Box][]}
   */
  #measured(selector) {
    const container = this.#map.getContainer();
    const { x, y } = container.getBoundingClientRect();
    return [...(container.parentElement?.querySelectorAll(selector) ?? [])].map((element) => {
      const { left, top, right, bottom } = element.getBoundingClientRect();
      return [element, [left - x, top - y, right - x, bottom - y]];
    });
  }

  /**
   * @param {Place} place
   * @returns {Drawn}
   */
  #add(place) {
    const [holder, disc, label] = ["div", "span", "span"].map((tag) => document.createElement(tag));
    label.className = "name";
    holder.append(disc, label);
    /** @type {Drawn} */
    const drawn = { marker: pin(holder, place, "markerPane").addTo(this.#map), disc, label, members: [] };
    drawn.marker.on("click", () => this.#clicked(drawn.members));
    return drawn;
  }
}

/**
 * Return the label of a place. It is hidden until `Markers.draw` finds that it covers nothing.
 * @param {string} name
 */
export function placeLabel(name) {
  const label = Object.assign(document.createElement("span"), { className: "place" });
  label.dataset.name = name;
  return label;
}

/**
 * Return a marker that shows an element. Leaflet treats strings as HTML, so always pass it elements.
 * @param {HTMLElement} element
 * @param {L.LatLngExpression} place
 * @param {string} pane
 */
export function pin(element, place, pane) {
  const icon = L.divIcon({ html: element, className: "pin", iconSize: [0, 0] });
  return L.marker(place, { icon, pane, keyboard: false, interactive: pane === "markerPane" });
}

/**
 * Push overlapping markers apart, each by at most its own width. Return their shifts, and whether all can then be read.
 * @param {L.Point[]} homes
 * @param {number} width
 */
function spread(homes, width) {
  // Add a small offset, so that stations at identical positions can be pushed apart.
  const points = homes.map((home, index) => home.add([Math.cos(index) / 10, Math.sin(index) / 10]));
  for (let round = 0, moved = true; round < 20 && moved; round++) {
    moved = false;
    for (let a = 0; a < points.length; a++) {
      for (let b = 0; b < a; b++) {
        const distance = points[a].distanceTo(points[b]);
        if (distance >= width || !distance) continue;
        const push = points[a].subtract(points[b]).multiplyBy((width - distance) / distance / 2);
        [points[a], points[b], moved] = [points[a].add(push), points[b].subtract(push), true];
      }
    }
  }
  const shifts = homes.map((home, index) => points[index].subtract(home).multiplyBy(Math.min(1, width / points[index].distanceTo(home))).round());
  const ends = homes.map((home, index) => home.add(shifts[index]));
  return { shifts, legible: ends.every((end, a) => ends.every((other, b) => b >= a || end.distanceTo(other) >= 0.8 * width)) };
}

/**
 * Return the box around an element whose centre is at a point.
 * @param {{ x: number, y: number }} centre
 * @param {HTMLElement} element
 * @returns {Box}
 */
const boxAt = ({ x, y }, { offsetWidth: width, offsetHeight: height }) => [x - width / 2, y - height / 2, x + width / 2, y + height / 2];

/**
 * Return the first of a label's possible boxes that is in view and free, and add it to `taken`.
 * @param {Box[]} boxes
 * @param {Box[]} taken
 * @param {L.Point} size of the view
 */
function claim(boxes, taken, size) {
  const free = boxes.find(
    ([left, top, right, bottom]) =>
      left >= 0 && top >= 0 && right <= size.x && bottom <= size.y &&
      taken.every((other) => right + 1 <= other[0] || bottom + 1 <= other[1] || left - 1 >= other[2] || top - 1 >= other[3]),
  );
  if (free) taken.push(free);
  return free;
}

/**
 * Return the boxes for a label below, above, right and left of a marker.
 * @param {Box} marker
 * @param {HTMLElement} label
 */
function boxesAround([left, top, right, bottom], label) {
  const [x, y, across, down] = [(left + right) / 2, (top + bottom) / 2, label.offsetWidth / 2 + 3, label.offsetHeight / 2 + 3];
  return [{ x, y: bottom + down }, { x, y: top - down }, { x: right + across, y }, { x: left - across, y }].map((centre) => boxAt(centre, label));
}
