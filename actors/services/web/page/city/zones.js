// Draws the zones of the conditions that the visitor may see (actors/services/web/zones.py).
import { drawZones, heldZones } from "../zones.js";

const L = window.L;
const canvas = Object.assign(document.createElement("canvas"), { className: "zones" });
/** @type {L.SVGOverlay | undefined} */
let overlay;
let drawn = "";

const zonesOf = heldZones(async (condition) => {
  const response = await fetch(`zones?${new URLSearchParams({ condition })}`);
  return response.ok ? response.json() : null;
});

/**
 * Paint the view again if it or the zones have changed. Thousands of Leaflet's polygons would slow every zoom.
 * @param {L.Map} map
 * @param {[condition: string, digest: string][]} listed
 * @param {() => void} redraw
 */
export function draw(map, listed, redraw) {
  const [sets, size, bounds] = [zonesOf(listed, redraw), map.getSize(), map.getBounds()];
  if (!size.x) return;
  // The overlay scales any element with the map, and not only an SVG image.
  overlay ??= L.svgOverlay(/** @type {any} */ (canvas), bounds, { pane: "coverage" }).addTo(map);
  const state = JSON.stringify([sets.map(({ digest }) => digest), size, bounds, getComputedStyle(canvas).color]);
  if (drawn === (drawn = state)) return;
  overlay.setBounds(bounds);
  drawZones(canvas, sets.flatMap(({ zones }) => zones), [bounds.getSouth(), bounds.getWest(), bounds.getNorth(), bounds.getEast()], size.x, size.y);
}
