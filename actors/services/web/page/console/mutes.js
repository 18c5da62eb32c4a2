// The form that mutes an alarm, a device or a condition, and the list of the mutes that are in force.

import { html, nothing } from "../vendor/lit-html.js";
import { noteField, openDialog } from "./dialog.js";
import { clock, zoneName } from "./parts.js";

const HOURS = Object.entries({ "1 hour": 1, "8 hours": 8, "1 day": 24, "1 week": 168 });

/** Return the local time in some hours, as a `datetime-local` field takes it. @param {number} hours */
function localTime(hours) {
  const then = new Date(Date.now() + hours * 3600_000);
  return new Date(then.getTime() - then.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
}

/** @param {string} subject @param {Record<string, object>} targets what the user can choose to mute, by its description */
export function muteButton(subject, targets) {
  const preset = (/** @type {[string, number]} */ [text, hours]) =>
    html`<button type="button" @click=${(/** @type {any} */ event) => (event.target.form.until.value = localTime(hours))}>${text}</button>`;
  const open = () => openDialog({
    title: `Mute ${subject}`,
    fields: html`
      <p class="muted">A muted alarm stays visible here. It is sent when the mute ends, if it is still active.
        Muting the same again replaces the earlier mute.</p>
      <label>What to mute <select name="target">${Object.keys(targets).map((text) => html`<option>${text}</option>`)}</select></label>
      <label>Until (${zoneName()}) <input name="until" type="datetime-local" required min=${localTime(0)} value=${localTime(1)}></label>
      <div class="chips">${HOURS.map(preset)}</div>
      ${noteField}`,
    action: "Mute",
    route: "alarm-mute",
    request: ({ target, until, note }) => ({ ...targets[target], until_s: new Date(until).getTime() / 1000, note }),
    outcome: (_, { target, until }) => `Muted until ${clock(new Date(until).getTime() / 1000)}: ${target.toLowerCase()} (${subject}).`,
  });
  return html`<button @click=${open}>Mute<span class="spoken"> ${subject}</span></button>`;
}

/** @param {number | null} until_s */
export const mutedBadge = (until_s) => (until_s ? html`<span class="badge long">muted until ${clock(until_s)}</span>` : nothing);

/** Mark a condition of which all or some alarms are muted. @param {{muted_until_s: number | null, mutes: any[]}} condition */
export const conditionMutedBadge = ({ muted_until_s, mutes }) =>
  !muted_until_s && mutes.length ? html`<span class="badge">partly muted</span>` : mutedBadge(muted_until_s);

/** @param {{mutes: any[], may_acknowledge: boolean}} answer */
export const muteRows = ({ mutes, may_acknowledge }) => html`<ul class="rows">${mutes.map((one) => muteView(one, may_acknowledge))}</ul>`;

/** @param {any} mute @param {boolean} mayEnd */
function muteView({ id, condition, device, until_s, by, note }, mayEnd) {
  const subject = `${condition || "all alarms"} of ${device || "all devices"}`;
  const fields = html`<p>The alarms that this mute has held back are sent now, if they are still active and have no other mute.</p>`;
  const open = () => openDialog({
    title: `Unmute ${subject}`,
    fields,
    action: "Unmute",
    route: "alarm-unmute",
    request: () => ({ id }),
    outcome: () => `The mute for ${subject} has ended.`,
  });
  return html`<li class="with-button">
    <div>
      <p>Muted: <b><bdi>${subject}</bdi></b></p>
      <p class="origin">Until ${clock(until_s)}${by ? html`, by <bdi>${by}</bdi>` : nothing}${note ? html`: <bdi>${note}</bdi>` : nothing}</p>
    </div>
    <button type="button" ?hidden=${!mayEnd} @click=${open}>Unmute<span class="spoken"> ${subject}</span></button>
  </li>`;
}
