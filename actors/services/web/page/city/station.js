// The station panel: current value, history as chart, table and CSV, states, and a comparison with each limit.
import { html } from "../vendor/lit-html.js";
import { Chart } from "./chart.js";
import { SPANS_DAYS } from "./choices.js";
import { tabs } from "./controls.js";
import { Refreshed } from "./fetching.js";
import { classOf, levelOf, limitFor, valueOver } from "./levels.js";
import { customerOf } from "./list.js";
import { stateHistory } from "./states.js";
import { limitText } from "./summary.js";
import { POSITION, ageText, boundsText, durationText, exact, markText, rounded, say, symbolOf, timeText } from "./words.js";
/** @import { Change, Choose, Mark, Place, Scene } from "./types" */
/** @import { Point } from "./chart.js" */

const DAY_S = 86_400;
const REFRESH_MS = 3000;
/** The history lags behind, so it is refetched for this long after the station's last update. */
const HISTORY_LAG_MS = 15_000;

const chart = new Chart();
const stored = new Refreshed(REFRESH_MS);
const tracked = new Refreshed(REFRESH_MS);
/** Live readings received while the panel is open, which the history may still lack, and the last arrival time. */
let seen = { subject: "", points: /** @type {Map<number, number>} */ (new Map()), newest: 0, atMs: 0 };
let tableOpen = false;

/**
 * Return the stored positions of the station whose panel was drawn last, oldest first.
 * @returns {[time: number, ...Place][]}
 */
export const positions = () => tracked.document?.positions ?? [];

/**
 * @param {Scene} scene
 * @param {string} station
 * @param {number} days
 * @param {unknown} alarms the list of the station's alarms
 * @param {Choose} choose
 * @param {() => void} redraw
 */
export function stationPanel(scene, station, days, alarms, choose, redraw) {
  const { quantity, limit } = scene;
  const mark = scene.marks.find(({ name }) => name === station);
  const query = new URLSearchParams({ station, quantity: quantity.name, days: `${days}` });
  // The period of a station that has long been silent ends with its newest reading, or its chart could be empty.
  const newest = mark && !scene.past ? Math.max(mark.time, mark.located) : scene.now;
  const until = Math.ceil(scene.now - newest > DAY_S ? newest : Math.max(scene.now, newest));
  remember(`${quantity.name} ${station}`, mark);
  const settling = performance.now() - seen.atMs < HISTORY_LAG_MS || stored.document?.filling;
  const hasValues = quantity.name !== POSITION;
  if (scene.picture) {
    const version = settling ? performance.now() : 0;
    if (hasValues) stored.follow(`history?${query}`, version, redraw, `&until=${until}`);
    // Other states and the position change without a reading of this quantity.
    tracked.follow(`track?${new URLSearchParams({ station, days: `${days}` })}`, performance.now(), redraw, `&until=${until}`);
  }
  const isState = !hasValues || (mark ? mark.state !== null : Boolean(stored.document?.changes));
  const points = pointsBetween(until - days * DAY_S, until);
  chart.draw(points, quantity.name, mark ? mark.limit : limit);
  /** @param {string} name */
  const download = (name) => `history.csv?${new URLSearchParams({ station, quantity: name, days: `${days}`, until: `${until}` })}`;
  const kind = limit && limit.hours > 1 ? say("mean", { count: limit.hours }) : say("newest");
  /** @param {{ target: HTMLDetailsElement }} event */
  const toggled = ({ target }) => {
    tableOpen = target.open;
    redraw();
  };
  const numbers = () => html`${chart.element}
    <p class="muted">${caption(points, quantity.name)}</p>
    <details ?open=${tableOpen} @toggle=${toggled}>
      <summary>${say("table")}</summary>
      ${tableOpen ? pointTable(points, quantity) : ""}
    </details>
    ${stored.document ? html`<a href=${download(quantity.name)} download>${say("csv")}</a>` : ""}`;

  return html`<div class="station">
    <button class="back" @click=${() => choose({ station: null })}>${say("back")}</button>
    <div class="headline">
      ${mark ? html`<span class="disc ${classOf(mark)}">${markText(mark)}</span>` : ""}
      <div>
        <h3 tabindex="-1"><bdi>${station}${customerOf(mark)}</bdi></h3>
        <p class="muted" ?hidden=${mark && !hasValues}>
          ${symbolOf(quantity.name)} ${quantity.unit} ·
          ${mark ? `${kind} · ${timeText(mark.time, "short")}` : say("not-in-picture")}
        </p>
        ${mark?.place ? html`<p class="muted position">${positionText(mark.place, scene.now - mark.located)}</p>` : ""}
      </div>
    </div>
    ${alarms}
    ${hasValues || tracked.document?.states.length ? tabs(say("span"), SPANS_DAYS.map((span) => [span, say(`span.${span}`)]), days, (days) => choose({ days })) : ""}
    ${isState ? "" : numbers()}
    ${statesOf(quantity.name, hasValues ? mark : undefined).map(([name, changes]) =>
      stateHistory(name, changes, Math.max(changes[changes.length - 1][0], mark?.old ? mark.time : until), tracked.document && download(name), redraw),
    )}
    ${mark && quantity.limits.length ? limitTable(mark, scene) : ""}
  </div>`;
}

/**
 * @param {Place} place
 * @param {number} ageS
 */
const positionText = (place, ageS) =>
  say("position", { place: place.map((degrees) => degrees.toFixed(5)).join(", "), age: ageText(Math.max(1, ageS)) });

/**
 * Return the stored changes of each state. The chosen quantity comes first, and ends with its live state.
 * @param {string} quantity
 * @param {Mark | undefined} mark
 * @returns {[name: string, changes: Change[]][]}
 */
function statesOf(quantity, mark) {
  /** @type {Map<string, Change[]>} */
  const states = new Map([[quantity, []], ...(tracked.document?.states ?? [])]);
  const own = states.get(quantity) ?? [];
  const [time, state] = own.at(-1) ?? [-Infinity, null];
  if (mark && mark.state !== null && mark.state !== state && mark.time > time) states.set(quantity, [...own, [mark.time, mark.state]]);
  return [...states].filter(([, changes]) => changes.length);
}

/**
 * @param {string} subject
 * @param {Mark | undefined} mark
 */
function remember(subject, mark) {
  if (seen.subject !== subject) seen = { subject, points: new Map(), newest: 0, atMs: performance.now() };
  if (!mark) return;
  if (mark.time !== seen.newest) [seen.newest, seen.atMs] = [mark.time, performance.now()];
  if (mark.state === null) seen.points.set(mark.time, valueOver(mark.row, 1) ?? 0);
}

/**
 * Return the stored points, followed by the newer live readings unless the stored ones are means.
 * @param {number} from
 * @param {number} until
 * @returns {Point[]}
 */
function pointsBetween(from, until) {
  /** @type {{ times: number[], values: number[], lows: number[], highs: number[], step: number }} */
  const { times, values, lows, highs, step } = stored.document ?? { times: [], values: [], step: 0 };
  const points = times.map((time, index) => /** @type {Point} */ ([time, values[index], ...(step ? [lows[index], highs[index]] : [])]));
  const storedUntil = times.at(-1) ?? from;
  for (const time of seen.points.keys()) if (Math.floor(time) <= storedUntil || time > until) seen.points.delete(time);
  return [...points, ...(step ? [] : seen.points)].filter(([time]) => time > from);
}

/**
 * @param {Point[]} points
 * @param {string} quantity
 */
function caption(points, quantity) {
  if (!stored.document) return say(stored.failed ? "history.none" : "loading");
  const { step, complete, filling } = stored.document;
  const values = points.map(([, value]) => value);
  const range = { low: rounded(Math.min(...values), quantity), high: rounded(Math.max(...values), quantity), step: durationText(step) };
  const main = points.length ? say(step ? "history.means" : "history.readings", range) : say("history.empty");
  return `${main} ${filling ? say("history.filling") : complete ? "" : say("history.partial")}`;
}

/**
 * @param {Point[]} points
 * @param {import("./types").Quantity} quantity
 */
function pointTable(points, { name, unit }) {
  return html`<table>
    <thead><tr><th>${say("time")}</th><th class="number">${unit || say("value")}</th></tr></thead>
    <tbody>
      ${[...points].reverse().map(
        ([time, value]) => html`<tr><td>${timeText(time, "full")}</td><td class="number">${rounded(value, name)}</td></tr>`,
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
      ${quantity.limits.map((listed) => {
        const limit = limitFor(listed, row);
        if (!limit) return "";
        const value = valueOver(row, limit.hours);
        return html`<tr>
          <td>${limit.groups.length ? html`<bdi>${limit.name}</bdi>: ` : ""}${limitText(limit)}</td>
          <td class="number">${limit.low === null ? exact(limit.value ?? 0) : boundsText(limit)}</td>
          <td class="number">
            <span class="pill ${classOf({ old, level: levelOf(value, limit) })}">${rounded(value, quantity.name, limit)}</span>
          </td>
        </tr>`;
      })}
    </tbody>
  </table>`;
}
