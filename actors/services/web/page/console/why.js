// The Why screen: find a publication, choose a client, and see how far the delivery got.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen } from "./address.js";
import { capital, commandView, count, failureView, outputNote, plural, publicationView, typed } from "./parts.js";
import { Query, session } from "./session.js";

/** @type {Record<string, [string, string]>} CSS class and symbol for each delivery state and predicate value */
const LOOKS = {
  passed: ["good", "✓"],
  waiting: ["warn", "…"],
  ended: ["bad", "✕"],
  unknown: ["", "?"],
  "not reached": ["", ""],
  true: ["good", "✓"],
  false: ["bad", "✕"],
};
/** @type {Record<string, string>} */
const JOINS = { and: "all of", or: "any of" };
const OPERANDS_SHOWN = 30;
const SUGGESTIONS_SHOWN = 12;

const search = new Query("find");
const why = new Query("why");
const clients = new Query("clients");
/** @type {string | null} */
let searched = null;
/** The client id typed so far, used to suggest clients. */
let prefix = "";

export const question = "Why did this client get it, or not?";

export function refresh() {
  const text = chosen("find");
  const client = chosen("client");
  if (searched !== text) search.load({ text: (searched = text) });
  if (!chosen("row")) return;
  const publication = chosen("row") === "pasted" ? { line: text } : { row: chosen("row").split(".").map(Number) };
  const wanted = { ...publication, client, number: chosen("number") ? Number(chosen("number")) : null };
  // Do not refresh a finished trace: the connection point may evict it while the user is reading it.
  const goesOn = why.failure || why.outdated || why.data?.way?.state === "waiting";
  if (goesOn || JSON.stringify(wanted) !== JSON.stringify(why.answered)) why.load(wanted);
  if (clients.outdated || clients.answered.prefix !== prefix) clients.load({ prefix, order: "name" });
}

export function leave() {
  if (location.hash.startsWith("#/why")) return; // only paused or hidden: keep the results
  searched = why.answered = clients.answered = null;
  prefix = "";
}

/** @param {object} before where the last search has stopped; empty for the newest publications */
function searchFrom(before) {
  search.load({ text: chosen("find"), before });
  session.redraw();
}

/** @param {SubmitEvent} event */
function submit(event) {
  event.preventDefault();
  searched = null;
  choose({ find: String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get("find")), row: "" });
}

export function view() {
  const answer = chosen("row") ? why.data : null;
  return html`<div class="columns narrow-first">
    <section class="card stack">
      <h2>1. Find the publication</h2>
      <form class="controls" @submit=${submit}>
        <label>A filter, or a pasted line of JSON
          <input class="code" name="find" spellcheck="false" autocomplete="off" placeholder="no2 > 40" .value=${chosen("find")}>
        </label>
        <button class="primary">Search</button>
      </form>
      ${failureView(search)} ${search.data ? foundView(search.data) : nothing}
    </section>
    <div class="stack apart">
      <section class="card stack">
        <h2>2. Choose a client</h2>
        ${answer ? html`<div class="publication">${publicationView(answer.publication)}</div>` : nothing}
        <label>Client id
          <input type="search" spellcheck="false" maxlength="256" .value=${chosen("client")}
            @input=${(/** @type {Event} */ event) => choose({ client: (prefix = typed(event)), number: "" })}>
        </label>
        ${answer ? recipientsView(answer) : nothing}
      </section>
      <section class="card stack" aria-busy=${Boolean(answer) && why.outdated}>
        <h2>3. Delivery</h2>
        ${chosen("row") ? failureView(why) : nothing}
        <div class="stack" role="status">
          ${answer?.way ? stopsView(answer.way) : html`<p class="muted">Choose a publication and a client.</p>`}
        </div>
        ${answer?.way ? filterView(answer.way) : nothing}
      </section>
    </div>
  </div>`;
}

/** @param {{found: any[], examined: number, before: object | null, pasted: any}} result */
function foundView({ found, examined, before, pasted }) {
  const choice = (/** @type {any} */ publication) => {
    const row = publication.row?.join(".") ?? "pasted";
    return html`<label class="choice">
      <input type="radio" name="row" .checked=${row === chosen("row")} @change=${() => choose({ row, number: "" })}>
      <span class="publication">${publicationView(publication)}</span>
    </label>`;
  };
  const which = Object.keys(search.answered.before ?? {}).length ? "earlier" : "recent";
  return html`
    <div class="found" role="radiogroup" aria-label="Publications">${(pasted && !found.length ? [pasted] : found).map(choice)}</div>
    <p class="muted" role="status">
      ${search.busy ? "Searching…" : `Found ${found.length} among ${plural(examined, `${which} publication`)}. ${outputNote()}`}
    </p>
    <button @click=${() => searchFrom(before ?? {})}>${before ? "Search further back" : "Search the newest again"}</button>`;
}

/** @param {{recipients?: string[], matched_for?: number}} answer */
function recipientsView({ recipients = [], matched_for }) {
  const button = (/** @type {string} */ client) => html`
    <button aria-pressed=${client === chosen("client")} @click=${() => choose({ client, number: "" })}><bdi>${client}</bdi></button>`;
  const others = /** @type {any[]} */ (clients.data?.clients ?? [])
    .filter((one) => one.subscriptions && !recipients.includes(one.client_id))
    .slice(0, SUGGESTIONS_SHOWN);
  return html`<dl class="beside">
    ${matched_for == null ? nothing : html`
      <dt>Matched for</dt>
      <dd class="chips">
        ${matched_for ? recipients.map(button) : "nobody"}
        ${matched_for > recipients.length ? `and ${count(matched_for - recipients.length)} more` : nothing}
      </dd>`}
    ${others.length ? html`<dt>Other clients</dt><dd class="chips">${others.map((one) => button(one.client_id))}</dd>` : nothing}
  </dl>`;
}

/** @param {{stops: [string, string][], state: string, text: string}} way */
function stopsView({ stops, state, text }) {
  return html`
    <ol class="stops">
      ${stops.map(([stop, own]) => html`<li class=${LOOKS[own][0]}>
        <span class="sign" aria-hidden="true">${LOOKS[own][1]}</span>
        <b>${capital(stop)}</b> <span>${own === "ended" ? "ended here" : own}</span>
      </li>`)}
    </ol>
    <p class="answer ${LOOKS[state][0]}">${text}</p>`;
}

/** @param {any} way */
function filterView({ client, number, filter, explanation, command }) {
  /** @type {{number: number, filter: string, written?: string}[]} */
  const listed = client?.filters ?? [];
  if (!listed.length) return nothing;
  /** @type {typeof listed} */
  const filters = listed.some((one) => one.number === number) ? listed : [{ number, filter: filter ?? "closed" }, ...listed];
  return html`
    <label>Subscription, as it is now
      <select class="code" @change=${(/** @type {Event} */ event) => choose({ number: typed(event) })}>
        ${filters.map((one) =>
          html`<option value=${one.number} .selected=${one.number === number}>${one.number}: ${(one.written ?? one.filter).slice(0, 120)}</option>`)}
      </select>
    </label>
    ${explanation ? html`<ul class="tree" aria-label="Predicates">${nodeView(explanation)}</ul>` : nothing}
    ${command ? commandView("In a terminal", command) : nothing}`;
}

/** @param {any} node as `Explanation.to_json` makes it @returns {unknown} */
function nodeView({ kind, value, text, detail, operands, decided_by }) {
  const verdict = html`<span class="badge ${LOOKS[value][0]}"><span aria-hidden="true">${LOOKS[value][1]}</span> ${value}</span>`;
  if (!operands) return html`<li>${verdict} <code><bdi>${text}</bdi></code> <bdi class="muted">${detail}</bdi></li>`;
  const deciding = decided_by.slice(0, OPERANDS_SHOWN).map((/** @type {number} */ place) => operands[place]);
  const shown = operands.length > OPERANDS_SHOWN ? deciding : operands;
  return html`<li>
    ${verdict} ${JOINS[kind] ?? kind}
    <ul>
      ${shown.map(nodeView)}
      ${operands.length > shown.length ? html`<li class="muted">and ${operands.length - shown.length} more</li>` : nothing}
    </ul>
  </li>`;
}
