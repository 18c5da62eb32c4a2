// The severities of the active alarms, for the markers, the station list and the summary.
import { html } from "../vendor/lit-html.js";
import { Refreshed } from "./fetching.js";
import { say } from "./words.js";

export const SEVERITIES = ["critical", "warning", "info"];
const brief = new Refreshed(3000);
/** @type {Map<string, string>} */
let stations = new Map();

/** @param {() => void} redraw */
export function followAlarms(redraw) {
  if (!document.hidden) brief.follow("conditions?brief", performance.now(), redraw);
  stations = new Map(brief.document?.stations);
}

/** @returns {[condition: string, digest: string][] | undefined} the conditions whose zones the visitor may see */
export const listedZones = () => brief.document?.zones;

/** @returns {"nothing" | "alarms" | "stations" | undefined} as `Notifiable` in actors/services/web/notifiable.py */
export const notifiable = () => brief.document?.notifies;

/** @returns {Map<string, number>} when each station's alarm for silence started */
export const silences = () => new Map(brief.document?.silent);

/** Return the highest severity among these stations' alarms, or "". @param {{name: string}[]} some */
export const severityOf = (some) => SEVERITIES.find((one) => some.some(({ name }) => stations.get(name) === one)) ?? "";

/** An `info` alarm is no reason to come first. @param {{name: string}} station */
const rank = ({ name }) => ["warning", "critical"].indexOf(stations.get(name) ?? "");

/** @template {{name: string}} T @param {T[]} some */
export const severeFirst = (some) => [...some].sort((a, b) => rank(b) - rank(a));

/** @param {string} severity */
export const flag = (severity) => severity && html`<i class="flag" data-severity=${severity} role="img" aria-label=${say(`severity.${severity}`)}></i>`;

/** Return the numbers of active alarms, which are also the legend of the flags. @param {() => void} open */
export function alarmCounts(open) {
  const { severities = {}, active_count: count, state } = brief.document ?? {};
  if (!count) return "";
  return html`<button class="alarm-counts" @click=${open}>
    <b>${say("conditions.active", { count })}</b>
    ${SEVERITIES.filter((one) => severities[one]).map((one) =>
      html`<span><i class="flag" data-severity=${one}></i>${say(`severity.${one}`)}: ${severities[one]}</span> `)}
    ${brief.failed || state === "unavailable" ? html`<span class="warn">${say("conditions.stale")}</span>` : ""}
  </button>`;
}
