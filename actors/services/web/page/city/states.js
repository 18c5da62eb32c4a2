// Shows the history of a boolean or text state as a bar of periods and a table of changes.
import { html } from "../vendor/lit-html.js";
import { stateClass } from "./levels.js";
import { exactDurationText, nameOf, say, stateText, timeText } from "./words.js";
/** @import { Change, State } from "./types" */

const LEGEND_MAX = 6;
/** @type {Set<string>} The states whose table is open. */
const opened = new Set();

/**
 * @param {string} name
 * @param {Change[]} changes oldest first, at least one
 * @param {number} until when the last state was last known
 * @param {string | null} download the URL of the CSV file
 * @param {() => void} redraw
 */
export function stateHistory(name, changes, until, download, redraw) {
  const [[from], [since, current]] = [changes[0], changes[changes.length - 1]];
  const periods = changes.map(([time, state], index) => ({
    time,
    state,
    seconds: Math.max(0, (changes[index + 1]?.[0] ?? until) - time),
  }));
  /** @type {Map<State, number>} */
  const totals = new Map();
  for (const { state, seconds } of periods) totals.set(state, (totals.get(state) ?? 0) + seconds);
  /** @param {{ target: HTMLDetailsElement }} event */
  const toggled = ({ target }) => {
    opened[target.open ? "add" : "delete"](name);
    redraw();
  };
  const table = () => html`<table>
    <thead><tr><th>${say("time")}</th><th>${say("value")}</th><th class="number">${say("state.duration")}</th></tr></thead>
    <tbody>
      ${[...periods].reverse().map(
        ({ time, state, seconds }) => html`<tr>
          <td>${timeText(time, "second")}</td><td><bdi>${stateText(state)}</bdi></td><td class="number">${exactDurationText(seconds)}</td>
        </tr>`,
      )}
    </tbody>
  </table>`;
  return html`<div class="state-history" data-state=${name}>
    <p>
      <bdi>${nameOf(name)}</bdi> <bdi class="pill cut ${stateClass(current, name)}">${stateText(current)}</bdi>
      <span class="muted">${changes.length > 1 ? say("state.since", { time: timeText(since, "short") }) : ""}</span>
    </p>
    <div class="periods" aria-hidden="true">
      ${periods.map(
        ({ time, state, seconds }) =>
          html`<span class=${stateClass(state, name)} .style=${`left: ${(100 * (time - from)) / (until - from || 1)}%`}
            title="${stateText(state)} · ${timeText(time, "short")} · ${exactDurationText(seconds)}"></span>`,
      )}
    </div>
    <p class="muted ends"><span>${timeText(from, "short")}</span><span>${timeText(until, "short")}</span></p>
    <ul class="totals muted">
      ${[...totals].sort((a, b) => b[1] - a[1]).slice(0, LEGEND_MAX).map(
        ([state, seconds]) => html`<li><i class=${stateClass(state, name)}></i><bdi class="cut">${stateText(state)}</bdi> ${exactDurationText(seconds)}</li>`,
      )}
    </ul>
    <details ?open=${opened.has(name)} @toggle=${toggled}>
      <summary>${say("state.changes", { count: changes.length - 1 })}</summary>
      ${opened.has(name) ? html`${download ? html`<a href=${download} download>${say("csv")}</a>` : ""}${table()}` : ""}
    </details>
  </div>`;
}
