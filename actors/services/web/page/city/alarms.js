// The list of limit crossings, newest first.
import { html } from "../vendor/lit-html.js";
import { Refreshed } from "./fetching.js";
import { levelOf } from "./levels.js";
import { rounded, say, timeText } from "./words.js";
/** @import { Scene } from "./types" */

const ofMeans = new Refreshed(1000);
/** Crossings of single readings come from the history, which changes later than the picture. */
const ofReadings = new Refreshed(3000);

/**
 * @param {Scene} scene
 * @param {() => void} redraw
 */
export function alarmList({ picture, quantity, limit, marks }, redraw) {
  if (!limit) return html`<p class="muted">${say("alarms.no-limit")}</p>`;
  const query = new URLSearchParams({ quantity: quantity.name, hours: `${limit.hours}` });
  const bounds = limit.groups.length ? { name: limit.name } : { low: limit.low, limit: limit.value };
  for (const [key, value] of Object.entries(bounds)) if (value !== null) query.set(key, `${value}`);
  if (picture?.question.area) query.set("area", picture.question.area.join());
  const alarms = limit.hours ? ofMeans : ofReadings;
  alarms.follow(`alarms?${query}`, limit.hours ? picture : performance.now(), redraw);
  /** @type {[time: number, station: string, entered: boolean, value: number][] | null} */
  const crossings = alarms.document;
  if (alarms.status === 404) return html`<p class="muted">${say("alarms.no-history")}</p>`;
  if (!crossings) return html`<p class="muted">${say(alarms.failed ? "unavailable" : "loading")}</p>`;
  if (!crossings.length) return html`<p class="muted">${say("alarms.none")}</p>`;
  const limits = new Map(marks.map((mark) => [mark.name, mark.limit]));
  return html`<ol class="alarms" tabindex="0" aria-label=${say("alarms")}>
    ${crossings.map(([time, station, entered, value]) => {
      const own = limit.groups.length ? (limits.get(station) ?? null) : limit;
      const below = value < (own?.low ?? -Infinity);
      const what = entered ? (below ? "alarms.below" : "alarms.entered") : "alarms.left";
      const when = limit.hours ? `${timeText(time - 3600, "short")}–${timeText(time, "time")}` : timeText(time, "short");
      return html`<li>
        <span class="arrow ${entered ? "bad" : "muted"} ${entered && !below ? "up" : ""}"></span>
        <span class="cut">
          <bdi class="cut">${station}</bdi>
          <span class="muted">${say(what)} · ${when}</span>
        </span>
        <span class="pill level-${levelOf(value, own) ?? "none"}">${rounded(value, quantity.name, own)}</span>
      </li>`;
    })}
  </ol>`;
}
