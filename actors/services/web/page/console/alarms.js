// The Alarms screen: the active and the past alarms, the mutes, and the conditions that raise the alarms.

import { html, noChange, nothing } from "../vendor/lit-html.js";
import { choose, chosen, link } from "./address.js";
import { acknowledgeManyButton, activeRows, alarmView } from "./alarm-rows.js";
import * as editor from "./condition.js";
import { conditionMutedBadge, muteButton, muteRows } from "./mutes.js";
import { capital, count, failureView, plural, saveCsv, severityView, typed, zoneName } from "./parts.js";
import { Change, Query, session } from "./session.js";

const alarms = new Query("alarms");
const past = new Query("alarm-history");
const sheet = new Change("alarm-history-csv");
const { conditions } = editor;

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

export function refresh() {
  if (isEditing()) return void conditions.load().then(() => isEditing() && conditions.data && editor.refresh(conditions.data));
  editor.close();
  const [{ query }, search] = [openList(), chosen("search")];
  if (query === past) past.load({ ...pastSearch(), grouped: isGrouped(), before_s: Number(chosen("before")) || undefined });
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

const isGrouped = () => !chosen("each") && !chosen("like");

/** Return what the list of past alarms and its download select. */
function pastSearch() {
  const seconds = (/** @type {string} */ name, /** @type {string} */ time) => Date.parse(`${chosen(name)}T${time}`) / 1000 || undefined;
  return {
    search: chosen("search"), device: chosen("device") || undefined, from_s: seconds("from", "00:00"), to_s: seconds("to", "24:00"),
    like: chosen("like"),
  };
}

/** @param {{alarms: any[], more: boolean, found: number}} answer */
function pastView({ alarms: listed, more, found }) {
  const narrow = (/** @type {Record<string, string>} */ changes) => choose({ ...changes, before: "" });
  // Setting the value of the focused field would interrupt the typing.
  const day = (/** @type {string} */ name) => html`<label>${capital(name)}
    <input type="date" id=${name} max="9999-12-31" .value=${document.activeElement?.id === name ? noChange : chosen(name)}
      @change=${(/** @type {Event} */ event) => narrow({ [name]: typed(event) })}>
  </label>`;
  const repeatsView = (/** @type {any} */ { repeats, id }) =>
    repeats > 1 ? html`<button class="repeats" @click=${() => narrow({ like: id })}>${count(repeats)} times</button>` : nothing;
  const download = async () => (await sheet.send(pastSearch())) && saveCsv("past alarms", sheet.data.csv);
  const { device, like } = past.answered;
  const subject = like && listed.length ? `${listed[0].condition} ${listed[0].key}` : device;
  return html`
    <div class="toolbar">
      <p class="verdict">${found ? plural(found, "past alarm") : "No past alarm was found"} <bdi>${subject ? `for ${subject}` : ""}</bdi></p>
      ${searchView()} <button ?disabled=${!found} aria-disabled=${sheet.busy} @click=${download}>Download CSV</button>
    </div>
    <div class="toolbar">
      <div class="days" role="group" aria-label="Days">${day("from")} ${day("to")} <span class="muted not-on-phone">${zoneName()}</span></div>
      <div class="tabs" role="group" aria-label="Repeated alarms">
        <button aria-pressed=${isGrouped()} @click=${() => narrow({ each: "", like: "" })}>Grouped</button>
        <button aria-pressed=${!isGrouped()} @click=${() => narrow({ each: "1", like: "" })}>One by one</button>
      </div>
      <button ?hidden=${!chosen("before")} @click=${() => narrow({})}>Newest</button>
      <button ?hidden=${!more} @click=${() => choose({ before: String(listed.at(-1).ended_s) })}>Older</button>
    </div>
    ${failureView(sheet)}
    <ul class="rows alarm-rows past">${listed.map((one) => alarmView(one, false, repeatsView(one)))}</ul>`;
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
function conditionView({ name, text, of, kind, user, state, reason, severity, skipped, skipped_reason, may_mute, muted_until_s, mutes }) {
  return html`<li class="with-button">
    <div>
      <p>
        ${severityView(severity)} <a href=${link("alarms", { condition: name })}><b><bdi>${name}</bdi></b></a>
        <span class="badge ${state === "running" ? "good" : state === "starting" ? "warn" : "bad"}">${state}</span>
        ${conditionMutedBadge({ muted_until_s, mutes })}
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
