// The alarms of the cluster's conditions (actors/services/web/conditions.py): the active ones, then those that have ended.
import { html } from "../vendor/lit-html.js";
import { Refreshed } from "./fetching.js";
import { SEVERITIES, flag } from "./severity.js";
import { durationText, exact, nameOf, say, timeText } from "./words.js";
/** @import { Choose } from "./types" */

/**
 * As `Alarm` in actors/services/web/portal/alarm_log.py.
 * @typedef {object} Alarm
 * @property {string} condition
 * @property {"when" | "silent"} kind
 * @property {string} severity
 * @property {string | null} station
 * @property {string | null} key
 * @property {string | null} place
 * @property {number | null} since
 * @property {number | null} raised
 * @property {number | null} until
 * @property {Record<string, number>} values
 */

const REFRESH_MS = 1000;
const alarms = new Refreshed(REFRESH_MS);

/**
 * Return the lists of alarms, followed by the crossings of the limit that the visitor has chosen.
 * @param {unknown} crossings
 * @param {Choose} choose
 * @param {() => void} redraw
 */
export function conditionAlarms(crossings, choose, redraw) {
  alarms.follow("conditions", Math.floor(performance.now() / REFRESH_MS), redraw);
  const { state = "loading", past, active = [], ended = [], active_count, ended_count } = alarms.document ?? {};
  const bySeverity = SEVERITIES.flatMap((one) => active.filter((/** @type {Alarm} */ { severity }) => severity === one));
  const stale = alarms.failed || state === "unavailable";
  /** @param {string} name @param {Alarm[]} listed @param {number} count */
  const list = (name, listed, count) => html`<h3>${say(`conditions.${name}`, { count })}</h3>
    <ol class="conditions ${name}">${listed.map((alarm) => alarmLine(alarm, name === "active", choose))}</ol>
    ${count > listed.length ? html`<p class="muted">${say(name === "active" ? "conditions.severest" : "conditions.newest", { count: listed.length })}</p>` : ""}`;
  return html`<div class="alarm-lists" tabindex="0" role="group" aria-label=${say("alarms")}>
    ${stale ? html`<p class="warn">${say("conditions.stale")}</p>` : ""}
    ${!stale && state === "loading" ? html`<p class="muted">${say("loading")}</p>` : ""}
    ${active.length || (!stale && state === "live") ? list("active", bySeverity, active_count) : ""}
    ${ended.length ? list("ended", ended, ended_count) : ""}
    ${past !== "complete" && active.length + ended.length ? html`<p class="muted">${say("conditions.partial")}</p>` : ""}
    <h3>${say("conditions.crossings")}</h3>
    ${crossings}
  </div>`;
}

/**
 * @param {Alarm} alarm
 * @param {boolean} active
 * @param {Choose} choose
 */
function alarmLine(alarm, active, choose) {
  const { condition, severity, station, key, raised, values, place } = alarm;
  const details = [
    say(`severity.${severity}`),
    raised !== null && say("conditions.raised", { time: timeText(raised, "short") }),
    ...Object.entries(values).map(([name, value]) => `${nameOf(name)} ${exact(value)}`),
  ];
  return html`<li>
    <p>
      ${station === null ? html`<bdi class="cut">${key}</bdi>` : html`<button @click=${() => choose({ station })}><bdi class="cut">${station}</bdi></button>`}
      <bdi class="condition cut ${(active && { critical: "bad", warning: "warn" }[severity]) || "muted"}">${active ? flag(severity) : ""}${condition}</bdi>
    </p>
    ${place ? html`<p><bdi class="cut where">${place}</bdi></p>` : ""}
    <p class="period">${periodText(alarm, active)}</p>
    <p class="muted">${details.filter(Boolean).join(" · ")}</p>
  </li>`;
}

/**
 * @param {Alarm} alarm
 * @param {boolean} active
 */
function periodText({ kind, since, until }, active) {
  const [from, to] = [since, until].map((time) => (time === null ? "" : timeText(time, "zoned")));
  if (since === null) return say("conditions.until", { to });
  if (until === null) return say(`conditions.${kind}.${active ? "since" : "lost"}`, { from });
  return say(`conditions.${kind}.period`, { from, to, duration: durationText(until - since) });
}
