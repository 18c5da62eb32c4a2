// The list of limit crossings, newest first.
import { html } from "../vendor/lit-html.js";
import { Refreshed } from "./fetching.js";
import { levelOf } from "./levels.js";
import { rounded, say, timeText } from "./words.js";
/** @import { Scene } from "./types" */

const alarms = new Refreshed(1000);

/**
 * @param {Scene} scene
 * @param {() => void} redraw
 */
export function alarmList({ picture, quantity, limit }, redraw) {
  if (!limit) return html`<p class="muted">${say("alarms.no-limit")}</p>`;
  const query = new URLSearchParams({ quantity: quantity.name, limit: `${limit.value}`, hours: `${limit.hours}` });
  if (picture?.question.area) query.set("area", picture.question.area.join());
  alarms.follow(`alarms?${query}`, picture, redraw);
  /** @type {[time: number, station: string, entered: boolean, value: number][] | null} */
  const crossings = alarms.document;
  if (!crossings) return html`<p class="muted">${say(alarms.failed ? "unavailable" : "loading")}</p>`;
  if (!crossings.length) return html`<p class="muted">${say("alarms.none")}</p>`;
  return html`<ol class="alarms" tabindex="0" aria-label=${say("alarms")}>
    ${crossings.map(
      ([time, station, entered, value]) => html`<li>
        <span class="arrow ${entered ? "up bad" : "muted"}"></span>
        <span class="cut">
          <bdi class="cut">${station}</bdi>
          <span class="muted">${say(entered ? "alarms.entered" : "alarms.left")} · ${timeText(time - 3600, "short")}–${timeText(time, "time")}</span>
        </span>
        <span class="pill level-${levelOf(value, limit)}">${rounded(value, limit.value)}</span>
      </li>`,
    )}
  </ol>`;
}
