// The Clients screen: the top 100 clients by backlog, drops or rate, and the busiest subscriptions.
// An operator can delete the sessions with a prefix. Each client has a page of its own.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen, link } from "./address.js";
import * as client from "./client.js";
import { openDialog } from "./dialog.js";
import { report } from "./outcome.js";
import { capital, commandView, count, failureView, plural, share, typed } from "./parts.js";
import { Change, Query, session } from "./session.js";
import { SteadyRows } from "./steady.js";

const ORDERS = ["waiting", "dropped", "rate", "name"];
const { NUMBERS } = client;

const clients = new Query("clients");
const preview = new Change("clients-preview");
const listed = new SteadyRows(".clients", (one) => one.client_id);
const busiestListed = new SteadyRows(".busiest", (one) => `${one.client_id} ${one.subscription}`);
const STATES = { all: null, connected: true, offline: false };
const state = () => /** @type {keyof typeof STATES} */ (Object.hasOwn(STATES, chosen("state")) ? chosen("state") : "all");
const order = () => chosen("order") || ORDERS[0];

export const question = () => (chosen("client") ? "How is this client doing?" : "Which clients are falling behind?");

export function refresh() {
  if (chosen("client")) client.refresh();
  else clients.load({ prefix: chosen("prefix"), order: order(), search: chosen("search"), connected: STATES[state()] });
}

export function view() {
  if (chosen("client")) return client.view();
  const rows = clients.data?.clients ?? [];
  return html`
    <div class="card stack">
      <div class="controls">
        <label>Id or address contains
          <input type="search" spellcheck="false" maxlength="256" .value=${chosen("search")}
            @input=${(/** @type {Event} */ event) => choose({ search: typed(event) })}>
        </label>
        <label>Client id begins with
          <input type="search" spellcheck="false" maxlength="256" .value=${chosen("prefix")}
            @input=${(/** @type {Event} */ event) => choose({ prefix: typed(event) })}>
        </label>
        <div class="tabs" role="group" aria-label="State">
          ${Object.keys(STATES).map((one) =>
            html`<button aria-pressed=${one === state()} @click=${() => choose({ state: one })}>${capital(one)}</button>`)}
        </div>
        <div class="tabs" role="group" aria-label="Order">
          ${ORDERS.map((one) =>
            html`<button aria-pressed=${one === order()} @click=${() => choose({ order: one })}>${capital(one)}</button>`)}
        </div>
      </div>
      ${failureView(clients)} ${clients.data ? tableView(clients.data) : nothing}
      ${session.about.may_operate && chosen("prefix") && !chosen("search") && state() !== "connected" && rows.length
        ? html`<p><button @click=${deleteAll}>Delete these sessions…</button></p> ${failureView(preview)}`
        : nothing}
    </div>
    ${busiestView(clients.data?.busiest ?? [])}
    ${commandView("In a terminal", "clients")}`;
}

const keptText = (/** @type {number} */ internal) => `A prefix leaves out ${plural(internal, "session")} of sinks, conditions, groups, links or the cluster.`;

async function deleteAll() {
  const request = { prefix: chosen("prefix"), offline: state() === "offline" };
  if (!(await preview.send(request))) return;
  const { sessions, unread, connected, internal, examples, selection } = preview.data;
  if (!sessions) return report(`There is nothing to delete.${internal ? ` ${keptText(internal)}` : ""}`, "warn");
  openDialog({
    title: `Delete ${plural(sessions, "session")}`,
    fields: html`<p>
        This deletes ${plural(unread, "unread notification")}, and disconnects ${plural(connected, "client")}.
        ${internal ? keptText(internal) : nothing}
      </p>
      <ul>${examples.map((/** @type {string} */ one) => html`<li><bdi>${one}</bdi></li>`)}</ul>
      ${sessions > examples.length ? html`<p>And ${count(sessions - examples.length)} more.</p>` : nothing}`,
    action: "Delete",
    route: "clients-delete",
    request: () => ({ ...request, selection }),
    outcome: (done) => `Deleted ${plural(done.sessions, "session")}, with ${plural(done.unread, "unread notification")}.${
      done.skipped ? ` Skipped ${count(done.skipped)} that had ended${request.offline ? " or connected" : ""} meanwhile.` : ""}`,
    isPartial: ({ skipped }) => skipped > 0,
  });
}

/** @param {{clients: any[], total: number, missing: string[]}} answer */
function tableView({ clients: rows, total, missing }) {
  const drawn = listed.of(rows, clients.answered);
  return html`
    ${missing.length ? html`<p class="failure">The clients of ${missing.join(", ")} are missing: no answer.</p>` : nothing}
    <div class="scrolls" ?hidden=${!drawn.length}><table aria-label="Clients">
      <thead><tr>
        <th>Client</th><th>State</th>${NUMBERS.map(([, title]) => html`<th class="number">${title}</th>`)}
        <th><span class="spoken">Explain</span></th>
      </tr></thead>
      <tbody class="clients">${drawn.map(rowView)}</tbody>
    </table></div>
    <p class="muted">
      ${total > rows.length ? `The first ${rows.length} of` : nothing} ${plural(total, "client")}.
      ${!total && clients.answered.prefix ? "The beginning of an id is case-sensitive, unlike the search." : "A notification is waiting until the client reports it as consumed."}
    </p>`;
}

/** @param {string} id */
const clientLink = (id) => html`<a href=${link("clients", { client: id })}><bdi>${id}</bdi></a>`;

/** @param {any} row */
const rowView = (row) => html`<tr>
  <th scope="row">${clientLink(row.client_id)} ${row.durable ? html`<span class="badge">durable</span>` : nothing}</th>
  <td>${client.stateView(row, clients.data.failing_sinks)}</td>
  ${NUMBERS.map(([key]) => html`<td class="number ${row[key] && !row.gone ? "" : "muted"}">${count(row.gone ? null : row[key])}</td>`)}
  <td class="number"><a href=${link("why", { client: row.client_id })} aria-label="Why? ${row.client_id}">Why?</a></td>
</tr>`;

/** @param {any[]} busiest */
function busiestView(busiest) {
  const drawn = busiestListed.of(busiest, null);
  if (!drawn.length) return nothing;
  const row = (/** @type {any} */ one) => html`<tr>
    <th scope="row">
      ${one.client_id ? clientLink(one.client_id) : "(unknown)"} ${one.connected === false ? html`<span class="badge">not connected</span>` : nothing}
    </th>
    <td>${one.filter ? html`<code title=${one.written ?? one.filter}>${one.written ?? one.filter}</code>` : one.subscription}</td>
    <td><span class="share"><progress aria-hidden="true" value=${one.gone ? 0 : one.share}></progress>${share(one.gone ? null : one.share)}</span></td>
    <td class="number">${count(one.gone ? null : one.hits_per_s)}</td>
  </tr>`;
  return html`<section class="card stack">
    <h2>The busiest subscriptions</h2>
    <div class="scrolls"><table>
      <thead><tr><th>Client</th><th>Subscription</th><th>Share of all matches</th><th class="number">Matches/s</th></tr></thead>
      <tbody class="busiest">${drawn.map(row)}</tbody>
    </table></div>
  </section>`;
}
