// Draws the result of a trial: one row for each device, with a bar for each alarm that it would have raised.

import { html, nothing } from "../vendor/lit-html.js";
import { between, clock, count, period, plural } from "./parts.js";

/** The width of a row in SVG units, and the least width of a bar. */
const WIDTH = 1000;
const THINNEST = 3;

/** @typedef {{key: string, spans: [number, number | null][]}} Row an alarm that is still active has no end */

/** @param {any} trial the answer to `condition-trial` */
export function timelineView({ covered: { from_s, to_s }, alarms, keys, devices, rows, notes }) {
  const found = alarms ? `${plural(alarms, "alarm")} for ${plural(devices, "device")}` : "No alarm";
  return html`
    <p class="figure" role="status">
      <b>${found}</b> <span>in the ${period(Math.round(to_s - from_s))} from ${between(from_s, to_s)}</span>
    </p>
    ${notes.map((/** @type {string} */ note) => html`<p class="answer warn">${note}</p>`)}
    ${rows.length ? tableView(rows, to_s) : nothing}
    ${keys > rows.length ? html`<p class="muted">These are the ${rows.length} devices with the most alarms.</p>` : nothing}`;
}

/** @param {Row[]} rows @param {number} until_s the end of the period that the trial has covered */
function tableView(rows, until_s) {
  // The axis starts at the first alarm: the store may be much younger than the period, and event times much older.
  const times = rows.flatMap(({ spans }) => spans.flatMap(([start, end]) => [start, end ?? start]));
  const first = Math.min(...times);
  const last = Math.max(...times, until_s, first + 1);
  const x = (/** @type {number} */ time) => ((time - first) / (last - first)) * (WIDTH - THINNEST);
  function rowView(/** @type {Row} */ { key, spans }) {
    const bars = spans.map(([start, end]) => `M${x(start)} 0H${x(end ?? last) + THINNEST}V1H${x(start)}z`);
    const total_s = spans.reduce((sum, [start, end]) => sum + (end ?? last) - start, 0);
    const [start, end] = spans[spans.length - 1];
    const latest = `Last from ${clock(start)}${end ? ` to ${clock(end)}` : ", not ended"}`;
    return html`<tr>
      <th scope="row"><bdi>${key || "all"}</bdi></th>
      <td title=${latest}>
        <svg role="img" aria-label=${latest} viewBox="0 0 ${WIDTH} 1" preserveAspectRatio="none"><path d=${bars.join("")}></path></svg>
      </td>
      <td class="number">${count(spans.length)}</td>
      <td class="number">${period(total_s)}</td>
    </tr>`;
  }
  const tick = (/** @type {number} */ part) => html`<span>${clock(first + part * (last - first))}</span> `;
  return html`<table class="timeline">
    <thead>
      <tr><th>Device</th><th><div>${[0, 0.5, 1].map(tick)}</div></th><th class="number">Alarms</th><th class="number">Active</th></tr>
    </thead>
    <tbody>${rows.map(rowView)}</tbody>
  </table>`;
}
