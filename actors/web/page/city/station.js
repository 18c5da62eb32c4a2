// The station panel: current value, history as chart, table and CSV, and a comparison with each limit.
import { html } from "../vendor/lit-html.js";
import { Chart } from "./chart.js";
import { SPANS_DAYS } from "./choices.js";
import { tabs } from "./controls.js";
import { Refreshed } from "./fetching.js";
import { classOf, levelOf, valueOver } from "./levels.js";
import { limitText } from "./summary.js";
import { durationText, exact, rounded, say, symbolOf, timeText } from "./words.js";
/** @import { Choose, Mark, Scene } from "./types" */

const DAY_S = 86_400;
const REFRESH_MS = 3000;
/** The history lags behind, so it is refetched for this long after the station's last update. */
const HISTORY_LAG_MS = 15_000;

const chart = new Chart();
const stored = new Refreshed(REFRESH_MS);
/** Live readings received while the panel is open, which the history may still lack, and the last arrival time. */
let seen = { subject: "", points: /** @type {Map<number, number>} */ (new Map()), newest: 0, atMs: 0 };
let tableOpen = false;

/**
 * @param {Scene} scene
 * @param {string} station
 * @param {number} days
 * @param {Choose} choose
 * @param {() => void} redraw
 */
export function stationPanel(scene, station, days, choose, redraw) {
  const { quantity, limit } = scene;
  const mark = scene.marks.find(({ name }) => name === station);
  const query = new URLSearchParams({ station, quantity: quantity.name, days: `${days}` });
  const until = Math.ceil(Math.max(scene.now, scene.past ? -Infinity : (mark?.time ?? 0)));
  remember(`${quantity.name} ${station}`, mark);
  const settling = performance.now() - seen.atMs < HISTORY_LAG_MS || stored.document?.filling;
  if (scene.picture) stored.follow(`history?${query}`, settling ? performance.now() : 0, redraw, `&until=${until}`);
  const points = pointsBetween(until - days * DAY_S, until);
  chart.draw(points, limit?.value ?? null);
  const kind = limit && limit.hours > 1 ? say("mean", { count: limit.hours }) : say("newest");
  /** @param {{ target: HTMLDetailsElement }} event */
  const toggled = ({ target }) => {
    tableOpen = target.open;
    redraw();
  };

  return html`<div class="station">
    <button class="back" @click=${() => choose({ station: null })}>${say("back")}</button>
    <div class="headline">
      ${mark ? html`<span class="disc ${classOf(mark)}">${rounded(mark.value, limit?.value)}</span>` : ""}
      <div>
        <h3 tabindex="-1"><bdi>${station}</bdi></h3>
        <p class="muted">
          ${symbolOf(quantity.name)} ${quantity.unit} ·
          ${mark ? `${kind} · ${timeText(mark.time, "short")}` : say("not-in-picture")}
        </p>
      </div>
    </div>
    ${tabs(say("span"), SPANS_DAYS.map((span) => [span, say(`span.${span}`)]), days, (days) => choose({ days }))}
    ${chart.element}
    <p class="muted">${caption(points)}</p>
    <details ?open=${tableOpen} @toggle=${toggled}>
      <summary>${say("table")}</summary>
      ${tableOpen ? pointTable(points, quantity.unit) : ""}
    </details>
    ${stored.document ? html`<a href="history.csv?${query}&until=${until}" download>${say("csv")}</a>` : ""}
    ${mark && quantity.limits.length ? limitTable(mark, scene) : ""}
  </div>`;
}

/**
 * @param {string} subject
 * @param {Mark | undefined} mark
 */
function remember(subject, mark) {
  if (seen.subject !== subject) seen = { subject, points: new Map(), newest: 0, atMs: performance.now() };
  if (!mark) return;
  if (mark.time !== seen.newest) [seen.newest, seen.atMs] = [mark.time, performance.now()];
  seen.points.set(mark.time, valueOver(mark.row, 1) ?? 0);
}

/**
 * Return the stored points, followed by the newer live readings unless the stored ones are means.
 * @param {number} from
 * @param {number} until
 */
function pointsBetween(from, until) {
  /** @type {{ times: number[], values: number[], step: number }} */
  const { times, values, step } = stored.document ?? { times: [], values: [], step: 0 };
  const points = times.map((time, index) => /** @type {[number, number]} */ ([time, values[index]]));
  const storedUntil = times.at(-1) ?? from;
  for (const time of seen.points.keys()) if (Math.floor(time) <= storedUntil || time > until) seen.points.delete(time);
  return [...points, ...(step ? [] : seen.points)].filter(([time]) => time > from);
}

/** @param {[number, number][]} points */
function caption(points) {
  if (!stored.document) return say(stored.failed ? "history.none" : "loading");
  const { step, complete, filling } = stored.document;
  const values = points.map(([, value]) => value);
  const range = { low: rounded(Math.min(...values)), high: rounded(Math.max(...values)), step: durationText(step) };
  const main = points.length ? say(step ? "history.means" : "history.readings", range) : say("history.empty");
  return `${main} ${filling ? say("history.filling") : complete ? "" : say("history.partial")}`;
}

/**
 * @param {[number, number][]} points
 * @param {string} unit
 */
function pointTable(points, unit) {
  return html`<table>
    <thead><tr><th>${say("time")}</th><th class="number">${unit || say("value")}</th></tr></thead>
    <tbody>
      ${[...points].reverse().map(
        ([time, value]) => html`<tr><td>${timeText(time, "full")}</td><td class="number">${rounded(value)}</td></tr>`,
      )}
    </tbody>
  </table>`;
}

/**
 * @param {Mark} mark
 * @param {Scene} scene
 */
function limitTable({ row, old }, { quantity }) {
  return html`<table>
    <thead>
      <tr><th>${say("limit.kind")}</th><th class="number">${say("limit")}</th><th class="number">${say("value")}</th></tr>
    </thead>
    <tbody>
      ${quantity.limits.map((limit) => {
        const value = valueOver(row, limit.hours);
        return html`<tr>
          <td>${limitText(limit)}</td>
          <td class="number">${exact(limit.value)}</td>
          <td class="number">
            <span class="pill ${classOf({ old, level: levelOf(value, limit) })}">${rounded(value, limit.value)}</span>
          </td>
        </tr>`;
      })}
    </tbody>
  </table>`;
}
