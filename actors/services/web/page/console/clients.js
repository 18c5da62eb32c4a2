// The Clients screen: the top 100 clients by backlog, drops or rate, and the busiest subscriptions.
// An operator can disconnect a client, and delete sessions.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen, link } from "./address.js";
import { openDialog } from "./dialog.js";
import { capital, commandView, count, failureView, plural, share, typed } from "./parts.js";
import { Change, Query, session } from "./session.js";

/** A client counts as slow if its backlog exceeds this many seconds of its traffic. */
const SLOW_S = 10;
const ORDERS = ["waiting", "dropped", "rate", "name"];
const NUMBERS = Object.entries({
  waiting: "Waiting",
  dropped: "Dropped",
  notifications_per_s: "Received/s",
  publications_per_s: "Published/s",
  subscriptions: "Filters",
});

const clients = new Query("clients");
const preview = new Change("clients-preview");
const STATES = { all: null, connected: true, offline: false };
const state = () => /** @type {keyof typeof STATES} */ (Object.hasOwn(STATES, chosen("state")) ? chosen("state") : "all");
const order = () => chosen("order") || ORDERS[0];

export const question = "Which clients are falling behind?";

export function refresh() {
  const wanted = { prefix: chosen("prefix"), order: order(), search: chosen("search"), connected: STATES[state()] };
  // Do not reorder the rows while a link is hovered or focused.
  if (document.querySelector("tbody a:is(:hover, :focus-visible)") && clients.answered?.prefix === wanted.prefix) return;
  clients.load(wanted);
}

export function view() {
  const rows = clients.data?.clients ?? [];
  const named = rows.find((/** @type {any} */ client) => client.filters);
  return html`
    <div class="card stack">
      <div class="controls">
        <label>Client id begins with
          <input type="search" spellcheck="false" maxlength="256" .value=${chosen("prefix")}
            @input=${(/** @type {Event} */ event) => choose({ prefix: typed(event) })}>
        </label>
        <label>Id or address contains
          <input type="search" spellcheck="false" maxlength="256" .value=${chosen("search")}
            @input=${(/** @type {Event} */ event) => choose({ search: typed(event) })}>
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
    ${named ? clientView(named) : busiestView(clients.data?.busiest ?? [])}
    ${commandView("In a terminal", "clients")}`;
}

async function deleteAll() {
  const request = { prefix: chosen("prefix"), offline: state() === "offline" };
  if (!(await preview.send(request))) return;
  const { sessions, unread, connected, internal, examples } = preview.data;
  openDialog({
    title: `Delete ${plural(sessions, "session")}`,
    fields: html`<p>
        This deletes ${plural(unread, "unread notification")}, and disconnects ${plural(connected, "client")}.
        ${internal ? `It keeps ${plural(internal, "session")} of sinks, conditions, groups, links or the cluster.` : nothing}
      </p>
      <ul>${examples.map((/** @type {string} */ one) => html`<li><bdi>${one}</bdi></li>`)}</ul>
      ${sessions > examples.length ? html`<p>And ${count(sessions - examples.length)} more.</p>` : nothing}`,
    action: "Delete",
    route: "clients-delete",
    request: () => request,
    outcome: (done) => `Deleted ${plural(done.sessions, "session")}.`,
  });
}

/** @param {string} client @param {string} action @param {string} route @param {string} effect */
function changeView(client, action, route, effect) {
  const form = { title: `${action} ${client}`, fields: html`<p>${effect}</p>`, action, route, request: () => ({ client }), outcome: () => `${action}: done for ${client}.` };
  return html`<button @click=${() => openDialog(form)}>${action}…</button>`;
}

/** @param {{clients: any[], total: number, missing: string[]}} answer */
function tableView({ clients: rows, total, missing }) {
  return html`
    ${missing.length ? html`<p class="failure">The clients of ${missing.join(", ")} are missing: no answer.</p>` : nothing}
    <div class="scrolls" ?hidden=${!total}><table aria-label="Clients">
      <thead><tr>
        <th>Client</th><th>State</th>${NUMBERS.map(([, title]) => html`<th class="number">${title}</th>`)}
        <th><span class="spoken">Explain</span></th>
      </tr></thead>
      <tbody>${rows.map(rowView)}</tbody>
    </table></div>
    <p class="muted">
      ${total > rows.length ? `The first ${rows.length} of` : nothing} ${plural(total, "client")}.
      A notification is waiting until the client reports it as consumed.
    </p>`;
}

/** @param {string} id */
const clientLink = (id) => html`<a href=${link("clients", { prefix: id })}><bdi>${id}</bdi></a>`;

/** @param {any} client */
function rowView(client) {
  const [level, state] = stateOf(client);
  return html`<tr>
    <th scope="row">${clientLink(client.client_id)} ${client.durable ? html`<span class="badge">durable</span>` : nothing}</th>
    <td><span class="badge ${level}">${state}</span></td>
    ${NUMBERS.map(([key]) => html`<td class="number ${client[key] ? "" : "muted"}">${count(client[key])}</td>`)}
    <td class="number"><a href=${link("why", { client: client.client_id })} aria-label="Why? ${client.client_id}">Why?</a></td>
  </tr>`;
}

/** Return the CSS class and label for a client's state. @param {any} client */
function stateOf({ client_id, holds_publishers, connected, reads, behind, waiting, notifications_per_s, subscriptions }) {
  if (holds_publishers) return ["bad", "holds up publishers"];
  if (clients.data.failing_sinks.includes(client_id)) return ["bad", "failing sink"];
  if (!connected) return ["", "not connected"];
  if (!reads) return ["bad", "does not read"];
  if (behind) return ["warn", "behind"];
  if (notifications_per_s != null && waiting > SLOW_S * Math.max(notifications_per_s, 1)) return ["warn", "slow to consume"];
  return subscriptions ? ["good", "keeps up"] : ["", "no subscription"];
}

/** @param {any} client */
function clientView({ client_id, user, address, connection_point, published, sent, subscriptions, filters, connected, waiting, service }) {
  const filterView = (/** @type {any} */ { number, filter, policy, wakes }) => html`<li>
    <span class="origin"><b>Subscription ${number}</b> with policy ${policy}${wakes === false ? ", wakes no sources" : nothing}</span>
    <a href=${link("try", { filter })}><code>${filter}</code></a>
  </li>`;
  return html`<section class="card stack">
    <h2>Client <bdi>${client_id}</bdi></h2>
    <p class="muted">
      At connection point ${connection_point}${address ? `, from ${address}` : ""}${user ? `, as user ${user}` : ""}.
      It has published ${count(published)} and was sent ${count(sent)}.
      ${subscriptions > filters.length ? `These are ${filters.length} of its ${count(subscriptions)} subscriptions.` : nothing}
    </p>
    ${session.about.may_operate ? html`<p class="controls">
      ${connected && service !== "condition" ? changeView(client_id, "Disconnect", "client-disconnect", "Its will is published, and it may connect again.") : nothing}
      ${!service || service === "link" ? changeView(client_id, "Delete", "client-delete", `This deletes the session, with its subscriptions and ${plural(waiting, "unread notification")}.`) : nothing}
    </p>` : nothing}
    <ul class="rows">${filters.map(filterView)}</ul>
  </section>`;
}

/** @param {any[]} busiest */
function busiestView(busiest) {
  if (!busiest.length) return nothing;
  const row = (/** @type {any} */ one) => html`<tr>
    <th scope="row">${one.client_id ? clientLink(one.client_id) : "(not connected)"}</th>
    <td>${one.subscription}</td>
    <td><span class="share"><progress aria-hidden="true" value=${one.share}></progress>${share(one.share)}</span></td>
    <td class="number">${count(one.hits_per_s)}</td>
  </tr>`;
  return html`<section class="card stack">
    <h2>The busiest subscriptions</h2>
    <div class="scrolls"><table>
      <thead><tr><th>Client</th><th>Subscription</th><th>Share of all matches</th><th class="number">Matches/s</th></tr></thead>
      <tbody>${busiest.map(row)}</tbody>
    </table></div>
  </section>`;
}
