// Draws lists of active and past alarms, and acknowledges them. The Alarms screen and a device's page share it.

import { html, nothing } from "../vendor/lit-html.js";
import { link } from "./address.js";
import { noteField, openDialog } from "./dialog.js";
import { muteButton, mutedBadge } from "./mutes.js";
import { ago, between, capital, clock, count, failureView, period, plural, severityView } from "./parts.js";
import { Change, session } from "./session.js";
import { SteadyRows } from "./steady.js";

/** @type {Map<string, Change & {condition: string}>} one for each alarm, so that a slow one does not swallow the next click */
const acknowledging = new Map();
/** @type {Set<string>} */
const selected = new Set();
const selection = new Change("alarm-selection");

const idOf = (/** @type {any} */ alarm) => String(alarm.id);
const steady = new SteadyRows(".alarm-rows", idOf);
const isNew = (/** @type {any} */ alarm) => !alarm.acknowledged && !alarm.gone && !alarm.ended_s;

// The selection and the failures would be out of date on the next visit.
addEventListener("hashchange", () => {
  selected.clear();
  selection.failure = null;
  for (const [id, { busy }] of acknowledging) if (!busy) acknowledging.delete(id);
});

/** Draw the active alarms. @param {import("./session.js").Query} query of `alarms` */
export function activeRows({ data, answered }) {
  const refusalView = (/** @type {any} */ { failure, condition }) =>
    failure ? html`<p class="failure" role="alert">An alarm of <bdi>${condition}</bdi> was not acknowledged: ${failure.error}</p>` : nothing;
  return html`
    <ul class="rows alarm-rows">${steady.of(data.alarms, answered).map((one) => alarmView(one, data.may_acknowledge))}</ul>
    <div class="stack outcomes">
      ${failureView(selection)}${[...acknowledging.values()].map(refusalView)}
    </div>`;
}

/** Offer to acknowledge the selected alarms, or else all that were found. @param {import("./session.js").Query} query */
export function acknowledgeManyButton({ data, answered }) {
  const waiting = data.alarms.filter(isNew);
  const picked = selected.size ? waiting.filter((/** @type {any} */ one) => selected.has(idOf(one))) : waiting;
  if (!picked.length) selected.clear();
  // The alarms are fixed before the form opens, so that one which starts meanwhile is not acknowledged unseen.
  async function begin() {
    const hasUnlisted = !selected.size && data.found > waiting.length && waiting.length === data.alarms.length;
    if (await selection.send(hasUnlisted ? answered : { ids: picked.map(idOf) })) open(selection.data);
  }
  const open = (/** @type {any} */ counted) => openDialog({
    title: `Acknowledge ${plural(counted.count, "alarm")}`,
    fields: noteField,
    action: "Acknowledge",
    route: "alarm-acknowledge",
    request: ({ note }) => ({ selection: counted.selection, note }),
    outcome: ({ acknowledged, ended }) =>
      `Acknowledged ${plural(acknowledged, "alarm")}.${ended ? ` ${count(ended)} had already ended, or become more severe.` : ""}`,
    done: () => selected.clear(),
  });
  return html`<button ?hidden=${!data.may_acknowledge} ?disabled=${!picked.length} @click=${begin}>
    Acknowledge ${selected.size ? `${picked.length} selected` : "all"}
  </button>`;
}

/** @param {string} label @param {[string, unknown][] | null} values */
function valuesView(label, values) {
  if (!values?.length) return nothing;
  return html`<p class="attributes" title=${values.map((pair) => pair.join(" ")).join(", ")}>
    <b>${label}</b> ${values.map(([name, value]) => html`<span><bdi>${name}</bdi> <bdi>${value}</bdi></span> `)}
  </p>`;
}

/** @param {any} alarm the start of a past one can be unknown */
function timeText({ silent, since_s, ended_s, repeats }) {
  if (!ended_s) return `${silent ? "Silent since" : "Since"} ${clock(since_s)}, ${ago(since_s)}`;
  if (since_s === null) return `Until ${clock(ended_s)}`;
  const from = `${repeats > 1 ? "last " : ""}${silent ? "silent " : ""}from`;
  return `${capital(from)} ${between(since_s, ended_s)}, ${period(ended_s - since_s)}`;
}

/** @param {any} alarm an active or a past one @param {boolean} mayAcknowledge @param {unknown} [repeats] */
export function alarmView(alarm, mayAcknowledge, repeats) {
  const { condition, key, device, ended_s, acknowledged, muted_until_s, gone } = alarm;
  const [id, subject, isOffered] = [idOf(alarm), `${condition} ${key}`, mayAcknowledge && isNew(alarm)];
  function acknowledge() {
    const change = acknowledging.get(id) ?? Object.assign(new Change("alarm-acknowledge"), { condition });
    acknowledging.set(id, change);
    change.send({ id });
  }
  function select() {
    if (!selected.delete(id)) selected.add(id);
    session.redraw();
  }
  let state = html`<span class="badge ${isNew(alarm) ? "bad" : ""}">${gone ? "no longer listed" : "not acknowledged"}</span>`;
  if (isOffered) {
    state = html`<button aria-disabled=${acknowledging.get(id)?.busy ?? false} @click=${acknowledge}>Acknowledge<span class="spoken"> ${subject}</span></button>`;
  } else if (acknowledged && !gone) {
    const { by, at_s, note } = acknowledged;
    state = html`<div class="origin" title="${by}, ${clock(at_s)} ${note}">
      <p>Acknowledged by <bdi>${by}</bdi>, ${clock(at_s)}</p> <p><b><bdi>${note}</bdi></b></p>
    </div>`;
  }
  const targets = { "This alarm, also if it returns": { id }, ...(device ? { "All alarms of this device": { device } } : {}) };
  return html`<li class=${isNew(alarm) ? "new" : ""}>
    <input type="checkbox" aria-label="Select ${subject}" ?hidden=${!isOffered} .checked=${selected.has(id)} @change=${select}>
    <div>
      <p>
        ${severityView(alarm.severity)} <b title=${alarm.rule || nothing}><bdi>${condition}</bdi></b>
        ${device ? html`<a href=${link("devices", { device })}><bdi>${key || device}</bdi></a>` : html`<bdi>${key}</bdi>`} ${repeats}
      </p>
      <p class="origin">
        ${timeText(alarm)}
        ${mutedBadge(muted_until_s)} <bdi>${alarm.note}</bdi>
      </p>
    </div>
    <div class="values">${alarm.place ? valuesView("Place", [["", alarm.place]]) : nothing}${valuesView("At start", alarm.values)}${ended_s || gone ? nothing : valuesView("Now", alarm.current)}</div>
    <div class="actions">${state} ${alarm.may_mute && !ended_s && !gone ? muteButton(subject, targets) : nothing}</div>
  </li>`;
}
