// The card that draws a condition's zones, or the zones around a device.

import { html, nothing } from "../vendor/lit-html.js";
import { boxAround, drawZones, heldZones, mercator } from "../zones.js";
import { plural } from "./parts.js";
import { ask, session } from "./session.js";
/** @import { Box } from "../zones.js" */

const [WIDTH, HEIGHT] = [640, 320];
const canvas = Object.assign(document.createElement("canvas"), { className: "zones", role: "img" });
const zonesOf = heldZones((name) => ask("condition-zones", { name }));
let drawn = "";

/**
 * @param {[condition: string, digest: string][]} listed
 * @param {[number, number] | null} [position] a device's, which is drawn in the middle, with the nearest zone in view
 */
export function zonesView(listed, position) {
  const sets = zonesOf(listed, session.redraw);
  if (!sets.length) return nothing;
  const state = JSON.stringify([sets.map(({ digest }) => digest), position, canvas.isConnected && getComputedStyle(canvas).color]);
  if (drawn !== (drawn = state)) {
    const zones = sets.flatMap((one) => one.zones);
    const boxes = zones.map(({ box }) => box);
    canvas.ariaLabel = position ? `The zones around ${position.join(", ")}` : plural(new Set(zones.map(({ name }) => name)).size, "zone");
    requestAnimationFrame(() => drawZones(canvas, zones, viewOf(position ? boxAt(position, boxes) : boxAround(boxes)), WIDTH, HEIGHT));
  }
  return html`<section class="card stack" aria-label="Zones">
    <h2>${canvas.ariaLabel}</h2>
    <div class="sketch ${position ? "centred" : ""}">${canvas}</div>
  </section>`;
}

/** Return a box around a position, twice as wide as its nearest zone needs. @param {[number, number]} position @param {Box[]} boxes @returns {Box} */
function boxAt([y, x], boxes) {
  const height = mercator(y);
  const reach = 2 * boxes.reduce((least, [south, west, north, east]) =>
    Math.min(least, Math.max(height - mercator(south), mercator(north) - height, x - west, east - x)), 90);
  return [latitudeAt(height - reach), x - reach, latitudeAt(height + reach), x + reach];
}

const latitudeAt = (/** @type {number} */ height) => (Math.atan(Math.sinh((height * Math.PI) / 180)) * 180) / Math.PI;

/** Widen a box to the shape of the canvas, with a margin. @param {Box} box @returns {Box} */
function viewOf([south, west, north, east]) {
  const [low, high] = [mercator(south), mercator(north)];
  const half = 0.55 * Math.max(east - west, ((high - low) * WIDTH) / HEIGHT, 0.001);
  const [x, y, rise] = [(west + east) / 2, (low + high) / 2, (half * HEIGHT) / WIDTH];
  return [latitudeAt(y - rise), x - half, latitudeAt(y + rise), x + half];
}
