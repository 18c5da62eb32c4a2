// The card on a device's page that shows the device's alarms, thresholds and mutes.

import { html, nothing } from "../vendor/lit-html.js";
import { chosen, link } from "./address.js";
import { acknowledgeManyButton, activeRows } from "./alarm-rows.js";
import { muteButton, muteRows } from "./mutes.js";
import { failureView, plural } from "./parts.js";
import { Query } from "./session.js";
import { zonesView } from "./zones.js";

const alarms = new Query("alarms");

export const refresh = (/** @type {string} */ device) => alarms.load({ device });

/** @returns {{condition: string, attribute: string, operator: string, value: number}[]} those of the open device */
export const thresholds = () => (alarms.answered?.device === chosen("device") && alarms.data?.thresholds) || [];

export const activeCount = () => (alarms.answered?.device === chosen("device") && alarms.data?.found) || 0;

/** @param {string} device */
export function view(device) {
  if (alarms.answered?.device !== device) return nothing;
  if (!alarms.data) return failureView(alarms);
  const { found, note, may_mute, zones, position } = alarms.data;
  const limits = thresholds().map(({ condition, attribute, operator, value }) => `${attribute} ${operator} ${value} (${condition})`);
  return html`<section class="card stack" aria-label="Alarms">
    <div class="toolbar">
      <h2 class=${found ? "bad" : ""}>${found ? plural(found, "active alarm") : note ? "Alarms" : "No active alarm"}</h2>
      <a href=${link("alarms", { show: "past", device })}>Past alarms</a>
      ${found ? acknowledgeManyButton(alarms) : nothing}
      ${may_mute ? muteButton(device, { "All alarms of this device": { device } }) : nothing}
    </div>
    ${failureView(alarms)} ${note ? html`<p class="answer warn">${note}</p>` : nothing} ${activeRows(alarms)} ${muteRows(alarms.data)}
    ${limits.length ? html`<p class="muted">Thresholds: <bdi>${limits.join(", ")}</bdi></p>` : nothing}
  </section>${zonesView(zones, position)}`;
}
