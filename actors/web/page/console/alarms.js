// The Alarms screen: the active and the past alarms, the mutes, and the conditions that raise the alarms.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen, link } from "./address.js";
import { acknowledgeManyButton, activeRows, alarmView } from "./alarm-rows.js";
import * as editor from "./condition.js";
import { muteButton, muteRows } from "./mutes.js";
import { capital, count, failureView, plural, severityView, typed } from "./parts.js";
import { Query, session } from "./session.js";

const alarms = new Query("alarms");
const past = new Query("alarm-history");
const conditions = new Query("conditions");

const LISTS = [
  { name: "active", heading: "Which alarms are active?", query: alarms, draw: activeView },
  { name: "past", heading: "Which alarms have ended?", query: past, draw: pastView },
  { name: "mutes", heading: "What is muted?", query: alarms, draw: mutesView },
  { name: "conditions", heading: "What raises alarms?", query: conditions, draw: conditionsView },
];

const mayDefine = () => session.about?.defines !== "none";
const lists = () => LISTS.filter(({ query }) => query !== conditions || mayDefine());
const openList = () => lists().find(({ name }) => name === chosen("show")) ?? LISTS[0];
const isEditing = () => Boolean(chosen("condition") || chosen("new"));

export const question = () => (isEditing() ? "When should an alarm be raised?" : openList().heading);

/** Drop the outcome that the list has shown, because it would be out of date on the next visit. */
export const leave = () => void (isEditing() || editor.dropOutcome());

export function refresh() {
  if (isEditing()) return void conditions.load().then(() => isEditing() && conditions.data && editor.refresh(conditions.data));
  editor.close();
  const [{ query }, search] = [openList(), chosen("search")];
  if (query === past) past.load({ search, device: chosen("device") || undefined, before_s: Number(chosen("before")) || undefined });
  else query.load(query === alarms ? { search } : {});
}

export function view() {
  if (isEditing()) return html`${failureView(conditions)}${editor.view()}`;
  const { name: open, query, draw } = openList();
  return html`
    <div class="toolbar">
      <div class="tabs">
        ${lists().map(({ name }) => html`<a href=${link("alarms", { show: name })} aria-current=${name === open ? "page" : nothing}>${capital(name)}</a>`)}
      </div>
      ${mayDefine() ? html`<a class="action primary ${query === conditions ? "" : "not-on-phone"}" href=${link("alarms", { new: "1" })}>New condition</a>` : nothing}
    </div>
    ${editor.outcomeView()}
    <section class="card stack" aria-label=${capital(open)} aria-busy=${!query.data && !query.failure}>
      ${failureView(query)} ${query.data?.note ? html`<p class="answer warn">${query.data.note}</p>` : nothing}
      ${query.data ? draw(query.data) : nothing}
    </section>`;
}

const searchView = () => html`<input type="search" maxlength="200" aria-label="Find an alarm" placeholder="Find an alarm"
  .value=${chosen("search")} @input=${(/** @type {Event} */ event) => choose({ search: typed(event), before: "" })}>`;

/** @param {any} answer */
function activeView({ active, unacknowledged, critical, found, note, alarms: listed }) {
  const verdict = active ? `${plural(active, "active alarm")}, ${count(unacknowledged)} not acknowledged${critical ? `, ${count(critical)} critical` : ""}.` : "No alarm is active.";
  return html`
    <div class="toolbar">
      <p class="verdict ${unacknowledged ? "bad" : active ? "warn" : "good"}" role="status">${active || !note ? verdict : ""}</p>
      ${active || chosen("search") ? [searchView(), acknowledgeManyButton(alarms)] : nothing}
    </div>
    ${activeRows(alarms)}
    ${found > listed.length ? html`<p class="muted">These are ${listed.length} of ${count(found)}. Search for the others.</p>` : nothing}
    ${active && !found ? html`<p class="muted">No active alarm matches the search.</p>` : nothing}`;
}

/** @param {{alarms: any[], more: boolean}} answer */
function pastView({ alarms: listed, more }) {
  return html`
    <div class="toolbar">
      <p class="verdict">${listed.length ? "Past alarms" : "No past alarm was found"} <bdi>${past.answered.device ? `for ${past.answered.device}` : ""}</bdi></p>
      ${searchView()}
      <button ?hidden=${!chosen("before")} @click=${() => choose({ before: "" })}>Newest</button>
      <button ?hidden=${!more} @click=${() => choose({ before: String(listed.at(-1).ended_s) })}>Older</button>
    </div>
    <ul class="rows alarm-rows past">${listed.map((one) => alarmView(one, false))}</ul>`;
}

/** @param {any} answer */
function mutesView(answer) {
  if (answer.mutes.length) return muteRows(answer);
  return html`<p>Nothing is muted. The button <i>Mute</i> is beside an alarm or a condition, and on a device's page.</p>`;
}

/** @param {any} answer */
function conditionsView({ conditions: listed }) {
  if (listed.length) return html`<ul class="rows">${listed.map(conditionView)}</ul>`;
  return html`<p>A condition is a rule that raises alarms. There is none yet.</p>`;
}

/** @param {any} condition */
function conditionView({ name, text, of, kind, user, state, reason, severity, skipped, skipped_reason, may_mute }) {
  return html`<li class="with-button">
    <div>
      <p>
        ${severityView(severity)} <a href=${link("alarms", { condition: name })}><b><bdi>${name}</bdi></b></a>
        <span class="badge ${state === "running" ? "good" : state === "starting" ? "warn" : "bad"}">${state}</span>
        ${kind === "configured" ? html`<span class="badge">configuration file</span>` : nothing}
        ${user ? html`<span class="muted">by <bdi>${user}</bdi></span>` : nothing}
        ${of.length ? html`<span class="muted">on the results of <bdi>${of.join(", ")}</bdi></span>` : nothing}
      </p>
      <code>${text}</code>
      ${reason ? html`<p class="bad">${reason}</p>` : nothing}
      ${skipped ? html`<p class="warn">Skipped ${plural(skipped, "reading")}: ${skipped_reason}</p>` : nothing}
    </div>
    ${may_mute ? muteButton(name, { "All alarms of this condition": { condition: name } }) : nothing}
  </li>`;
}
