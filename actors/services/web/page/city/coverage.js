// The announced sources, and the gaps in which nothing measures the chosen quantity.
import { html } from "../vendor/lit-html.js";
import { Refreshed } from "./fetching.js";
import { say } from "./words.js";
/** @import { Area, Coverage, Question } from "./types" */

const REFRESH_MS = 3000;
const coverage = new Refreshed(REFRESH_MS);

/**
 * Return the latest sources and gaps, and keep them current.
 * @param {Question} question
 * @param {() => void} redraw
 * @returns {Coverage | null}
 */
export function followCoverage({ quantity, area }, redraw) {
  const query = new URLSearchParams({ quantity });
  if (area) query.set("area", area.join());
  coverage.follow(`coverage?${query}`, Math.floor(performance.now() / REFRESH_MS), redraw);
  return coverage.failed ? null : coverage.document;
}

/** @param {Area} box */
const size = ([south, west, north, east]) => (north - south) * (east - west);

/** @param {Coverage | null} found */
export function coverageLegend(found) {
  if (!found) return html`<p class="legend coverage">${say(coverage.failed ? "unavailable" : "loading")}</p>`;
  const share = found.area ? found.gaps.reduce((sum, gap) => sum + size(gap), 0) / size(found.area) : null;
  const drawn = found.sources.length;
  return html`<ul class="legend coverage" aria-label=${say("coverage")}>
    <li>
      <span class="source"></span>${say("coverage.sources", { count: found.count })}
      ${drawn < found.count ? say("coverage.drawn", { count: drawn }) : ""}
    </li>
    ${share === null ? "" : html`<li><span class="gap"></span>${say("coverage.gaps", { count: Math.round(100 * share) })}</li>`}
  </ul>`;
}

/**
 * Draw the sources as rings or frames, and shade the gaps. Return the corners of the sources.
 * @param {L.LayerGroup} layer
 * @param {Area} examined
 * @param {Coverage} coverage
 * @param {number} turn the degrees to add to longitudes, for the copy of the map that is in view
 */
export function drawSources(layer, examined, coverage, turn) {
  const L = window.L;
  /** @type {(box: Area) => [number, number][]} */
  const corners = ([south, west, north, east]) => [[south, west + turn], [north, east + turn]];
  /** @param {string} className */
  const style = (className) => ({ className, pane: "coverage", interactive: false, radius: 6 });
  L.rectangle(corners(examined), style("examined")).addTo(layer);
  for (const gap of coverage.gaps) L.rectangle(corners(gap), style("gap")).addTo(layer);
  for (const box of coverage.sources) {
    const isPoint = box[0] === box[2] && box[1] === box[3];
    (isPoint ? L.circleMarker(corners(box)[0], style("source")) : L.rectangle(corners(box), style("source"))).addTo(layer);
  }
  return coverage.sources.flatMap(corners);
}
