// The Alarms screen: the active alarms with their acknowledgements, and the conditions that raise them.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen, link } from "./address.js";
import * as editor from "./condition.js";
import { ago, clock, count, failureView, plural, typed } from "./parts.js";
import { Change, Query, session } from "./session.js";

const alarms = new Query("alarms");
const conditions = new Query("conditions");
/** @type {Map<string, Change>} one for each activation, so that a slow one does not swallow the next click */
const acknowledging = new Map();

const isEditing = () => Boolean(chosen("condition") || chosen("new"));

export const question = () => (isEditing() ? "When should an alarm be raised?" : "Which alarms are active?");

/** Drop the outcomes that the list has shown, because they would be out of date on the next visit. */
export function leave() {
  if (isEditing()) return;
  editor.dropOutcome();
  for (const [activation, { busy }] of acknowledging) if (!busy) acknowledging.delete(activation);
}

/** @param {unknown[]} activation */
function acknowledge(activation) {
  const change = acknowledging.get(String(activation)) ?? new Change("alarm-acknowledge");
  acknowledging.set(String(activation), change);
  change.send({ activation });
}

/** @param {Change} change */
const refusalView = ({ failure, answered }) =>
  failure ? html`<p class="failure" role="alert">An alarm of <bdi>${answered.activation[0]}</bdi> was not acknowledged: ${failure.error}</p>` : nothing;

export function refresh() {
  if (session.about.defines !== "none" || isEditing()) {
    conditions.load().then(() => isEditing() && conditions.data && editor.refresh(conditions.data));
  }
  if (isEditing()) return;
  editor.close();
  alarms.load({ search: chosen("search") });
}

export function view() {
  if (isEditing()) return html`${failureView(conditions)}${editor.view()}`;
  return html`${editor.outcomeView()}${activeView()}${conditionsView()}`;
}

function activeView() {
  const { active, unacknowledged, found, note, alarms: listed = [] } = alarms.data ?? {};
  const verdict = active ? `${plural(active, "active alarm")}, ${count(unacknowledged)} not acknowledged.` : "No alarm is active.";
  return html`<section class="card stack" aria-labelledby="active" aria-busy=${!alarms.data && !alarms.failure}>
    <div class="controls">
      <h2 id="active">Active alarms</h2>
      <label ?hidden=${!active && !chosen("search")}>Find an alarm
        <input type="search" maxlength="200" .value=${chosen("search")}
          @input=${(/** @type {Event} */ event) => choose({ search: typed(event) })}>
      </label>
    </div>
    ${failureView(alarms)}${[...acknowledging.values()].map(refusalView)}
    ${alarms.data && (active || !note)
      ? html`<p class="answer ${unacknowledged ? "bad" : active ? "warn" : "good"}" role="status">${verdict}</p>`
      : nothing}
    ${note ? html`<p class="answer warn">${note}</p>` : nothing}
    <ul class="rows alarm-rows">${steady(listed).map(alarmView)}</ul>
    ${found > listed.length ? html`<p class="muted">These are ${listed.length} of ${count(found)}. Search for the others.</p>` : nothing}
    ${active && !found ? html`<p class="muted">No active alarm matches the search.</p>` : nothing}
  </section>`;
}

/** @type {string[]} the activations, as they were last drawn */
let order = [];

/** Keep the rows in place under the pointer or the focus, or a click could acknowledge another alarm. @param {any[]} listed */
function steady(listed) {
  const places = document.querySelector(".alarm-rows:is(:hover, :focus-within)") ? order : [];
  const place = (/** @type {any} */ one) => places.indexOf(String(one.activation)) + 1 || places.length + 1;
  const sorted = [...listed].sort((one, other) => place(one) - place(other));
  order = sorted.map((one) => String(one.activation));
  return sorted;
}

/** @param {any} alarm */
function alarmView({ activation, condition, key, device, silent, since_s, values, acknowledged }) {
  const value = (/** @type {[string, number]} */ [name, number]) => html`<span><bdi>${name}</bdi> <bdi>${number}</bdi></span>`;
  let state = html`<span class="badge bad">not acknowledged</span>`;
  if (acknowledged) state = html`<p class="muted">Acknowledged by <bdi>${acknowledged.by}</bdi>, ${clock(acknowledged.at_s)}</p>`;
  else if (session.about.defines !== "none") {
    state = html`<button aria-disabled=${acknowledging.get(String(activation))?.busy ?? false} @click=${() => acknowledge(activation)}>
      Acknowledge<span class="spoken"> ${condition} ${key}</span>
    </button>`;
  }
  return html`<li class=${acknowledged ? "" : "new"}>
    <div>
      <p><b><bdi>${condition}</bdi></b> ${key ? html`<a href=${link("devices", { search: device })}><bdi>${key}</bdi></a>` : nothing}</p>
      <p class="origin">${silent ? "Silent since" : "Since"} ${clock(since_s)}, ${ago(since_s)}</p>
      <p class="attributes">${values.map(value)}</p>
    </div>
    ${state}
  </li>`;
}

function conditionsView() {
  const listed = conditions.data?.conditions;
  if (session.about.defines === "none") {
    return html`<p class="muted">Your role may not define conditions or acknowledge alarms.</p>`;
  }
  return html`<section class="card stack" aria-labelledby="conditions" aria-busy=${!listed && !conditions.failure}>
    <div class="controls">
      <h2 id="conditions">Conditions</h2>
      <a class="action primary" href=${link("alarms", { new: "1" })}>New condition</a>
    </div>
    ${failureView(conditions)}
    ${listed?.length === 0 ? html`<p class="muted">A condition is a rule that raises alarms. There is none yet.</p>` : nothing}
    <ul class="rows">${listed?.map(conditionView)}</ul>
  </section>`;
}

/** @param {any} condition */
function conditionView({ name, text, of, kind, user, state, reason }) {
  return html`<li>
    <p>
      <a href=${link("alarms", { condition: name })}><b><bdi>${name}</bdi></b></a>
      <span class="badge ${state === "running" ? "good" : state === "starting" ? "warn" : "bad"}">${state}</span>
      ${kind === "configured" ? html`<span class="badge">configuration file</span>` : nothing}
      ${user ? html`<span class="muted">by <bdi>${user}</bdi></span>` : nothing}
      ${of.length ? html`<span class="muted">on the results of <bdi>${of.join(", ")}</bdi></span>` : nothing}
    </p>
    <code>${text}</code>
    ${reason ? html`<p class="bad">${reason}</p>` : nothing}
  </li>`;
}
