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
const ofStation = new Refreshed(REFRESH_MS);
/** How many of its ended alarms a station's panel lists. */
const ENDED_IN_PANEL = 3;

/** @param {Alarm[]} some */
const bySeverity = (some) => SEVERITIES.flatMap((one) => some.filter(({ severity }) => severity === one));

/**
 * Return the lists of alarms, followed by the crossings of the limit that the visitor has chosen.
 * @param {unknown} crossings
 * @param {boolean} notifies whether the page offers notifications
 * @param {Choose} choose
 * @param {() => void} redraw
 */
export function conditionAlarms(crossings, notifies, choose, redraw) {
  alarms.follow("conditions", Math.floor(performance.now() / REFRESH_MS), redraw);
  const { state = "loading", past, active = [], ended = [], active_count, ended_count } = alarms.document ?? {};
  const stale = alarms.failed || state === "unavailable";
  /** @param {string} name @param {Alarm[]} listed @param {number} count */
  const list = (name, listed, count) => html`<h3>${say(`conditions.${name}`, { count })}</h3>
    <ol class="conditions ${name}">${listed.map((alarm) => alarmLine(alarm, name === "active", choose))}</ol>
    ${count > listed.length ? html`<p class="muted">${say(name === "active" ? "conditions.severest" : "conditions.newest", { count: listed.length })}</p>` : ""}`;
  return html`<div class="alarm-lists" tabindex="0" role="group" aria-label=${say("alarms")}>
    ${stale ? html`<p class="warn">${say("conditions.stale")}</p>` : ""}
    ${!stale && state === "loading" ? html`<p class="muted">${say("loading")}</p>` : ""}
    ${active.length || (!stale && state === "live") ? list("active", bySeverity(active), active_count) : ""}
    ${ended.length ? list("ended", ended, ended_count) : ""}
    ${past !== "complete" && active.length + ended.length ? html`<p class="muted">${say("conditions.partial")}</p>` : ""}
    <h3>${say("conditions.crossings")}</h3>
    ${notifies ? html`<p class="muted">${say("push.not-crossings")}</p>` : ""}
    ${crossings}
  </div>`;
}

/**
 * Return a station's active alarms and its last ended ones, for its panel.
 * @param {string} station
 * @param {() => void} redraw
 */
export function stationAlarms(station, redraw) {
  ofStation.follow(`conditions?${new URLSearchParams({ station })}`, Math.floor(performance.now() / REFRESH_MS), redraw);
  /** @type {{ state?: string, active?: Alarm[], ended?: Alarm[] }} */
  const { state, active = [], ended = [] } = ofStation.document ?? {};
  const lines = [...bySeverity(active).map((one) => alarmLine(one, true)), ...ended.slice(0, ENDED_IN_PANEL).map((one) => alarmLine(one, false))];
  return html`${ofStation.failed || state === "unavailable" ? html`<p class="warn">${say("conditions.stale")}</p>` : ""}
    ${lines.length ? html`<ol class="conditions" aria-label=${say("alarms")}>${lines}</ol>` : ""}`;
}

/**
 * @param {Alarm} alarm
 * @param {boolean} active
 * @param {Choose} [choose] opens the alarm's station; omitted in that station's own panel
 */
function alarmLine(alarm, active, choose) {
  const { condition, severity, station, key, raised, values, place } = alarm;
  const details = [
    say(`severity.${severity}`),
    raised !== null && say("conditions.raised", { time: timeText(raised, "short") }),
    ...Object.entries(values).map(([name, value]) => `${nameOf(name)} ${exact(value)}`),
  ];
  const subject = () => {
    if (!choose) return html`<span>${say(active ? "conditions.is-active" : "conditions.has-ended")}</span>`;
    if (station === null) return html`<bdi class="cut">${key}</bdi>`;
    return html`<button @click=${() => choose({ station })}><bdi class="cut">${station}</bdi></button>`;
  };
  return html`<li>
    <p>
      ${subject()}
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
