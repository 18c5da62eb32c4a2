// The page of one client: its state, its numbers and its subscriptions. An operator can disconnect it, or delete its session.

import { html, nothing } from "../vendor/lit-html.js";
import { chosen, link } from "./address.js";
import { openDialog } from "./dialog.js";
import { count, failureView, plural } from "./parts.js";
import { Query, session } from "./session.js";

/** A client counts as slow if its backlog exceeds this many seconds of its traffic. */
const SLOW_S = 10;
export const NUMBERS = Object.entries({
  waiting: "Waiting",
  dropped: "Dropped",
  notifications_per_s: "Received/s",
  publications_per_s: "Published/s",
  subscriptions: "Filters",
});

const one = new Query("client");

export const refresh = () => one.load({ client: chosen("client") });

export function view() {
  const id = chosen("client");
  const isLoaded = one.answered?.client === id;
  return html`
    <p><a href=${link("clients")}>All clients</a></p>
    ${isLoaded ? failureView(one) : html`<p class="muted" aria-busy="true">Loading the client.</p>`}
    ${isLoaded && one.data ? answerView(id, one.data) : nothing}`;
}

/** @param {string} id @param {{client: any, missing: string[], failing_sinks: string[]}} answer */
function answerView(id, { client, missing, failing_sinks }) {
  if (client) return html`${clientView(client, failing_sinks)} ${subscriptionsView(client)}`;
  if (missing.length) return html`<p class="failure">The client <bdi>${id}</bdi> may be at ${missing.join(", ")}: no answer.</p>`;
  return html`<p class="card">No client <b><bdi>${id}</bdi></b> is connected, and no session has this id.</p>`;
}

/** @param {any} client @param {string[]} failingSinks their client ids */
export function stateView(client, failingSinks) {
  const [level, text] = stateOf(client, failingSinks);
  return html`<span class="badge ${level}">${text}</span>`;
}

/** Return the CSS class and label for a client's state. @param {any} client @param {string[]} failingSinks */
function stateOf({ client_id, gone, holds_publishers, connected, reads, behind, waiting, notifications_per_s, subscriptions }, failingSinks) {
  if (gone) return ["", "no longer listed"];
  if (holds_publishers) return ["bad", "holds up publishers"];
  if (failingSinks.includes(client_id)) return ["bad", "failing sink"];
  if (!connected) return ["", "not connected"];
  if (!reads) return ["bad", "does not read"];
  if (behind) return ["warn", "behind"];
  if (notifications_per_s != null && waiting > SLOW_S * Math.max(notifications_per_s, 1)) return ["warn", "slow to consume"];
  return subscriptions ? ["good", "keeps up"] : ["", "no subscription"];
}

/** @param {any} client @param {string[]} failingSinks */
function clientView(client, failingSinks) {
  const { client_id, durable, user, address, connection_point, published, sent, connected, service } = client;
  const { may_operate } = session.about;
  return html`<section class="card stack" aria-labelledby="client">
    <div class="toolbar">
      <h2><bdi id="client">${client_id}</bdi> ${stateView(client, failingSinks)} ${durable ? html`<span class="badge">durable</span>` : nothing}</h2>
      <a href=${link("why", { client: client_id })}>Why?</a>
      ${may_operate && connected && service !== "condition" ? html`<button @click=${() => disconnect(client)}>Disconnect…</button>` : nothing}
      ${may_operate && (!service || service === "link") ? html`<button @click=${() => deleteSession(client)}>Delete…</button>` : nothing}
    </div>
    <p class="muted">
      At connection point ${connection_point}${address ? `, from ${address}` : ""}${user ? `, as user ${user}` : ""}.
      It has published ${count(published)} and was sent ${count(sent)}.
    </p>
    <dl class="numbers">${NUMBERS.map(([key, title]) => html`<div><dt>${title}</dt><dd>${count(client[key])}</dd></div>`)}</dl>
  </section>`;
}

/** @param {any} client */
function subscriptionsView({ subscriptions, filters }) {
  if (!filters.length) return nothing;
  const filterView = (/** @type {any} */ { number, filter, written, policy, wakes }) => html`<li>
    <span class="origin"><b>Subscription ${number}</b> with policy ${policy}${wakes === false ? ", wakes no sources" : nothing}</span>
    <a href=${link("try", { filter })}><code>${written ?? filter}</code></a>
  </li>`;
  return html`<section class="card stack">
    <h2>Subscriptions</h2>
    ${subscriptions > filters.length ? html`<p class="muted">These are ${filters.length} of ${count(subscriptions)}.</p>` : nothing}
    <ul class="rows">${filters.map(filterView)}</ul>
  </section>`;
}

/** @param {any} client */
function disconnect({ client_id, durable }) {
  openDialog({
    title: `Disconnect ${client_id}`,
    fields: html`<p>Its will is published, and it may connect again. ${durable ? "Its session stays." : nothing}</p>`,
    action: "Disconnect",
    route: "client-disconnect",
    request: () => ({ client: client_id }),
    outcome: () => `Disconnected ${client_id}. It may connect again.`,
  });
}

/** @param {any} client */
function deleteSession({ client_id, connected, waiting }) {
  openDialog({
    title: `Delete ${client_id}`,
    fields: html`<p>
      This deletes the session, with its subscriptions and all unread notifications, now ${count(waiting)}.
      ${connected ? "The client is disconnected, and gets a new session if it returns." : nothing}
    </p>`,
    action: "Delete",
    route: "client-delete",
    request: () => ({ client: client_id }),
    outcome: ({ unread }) => `Deleted the session ${client_id}, with ${plural(unread, "unread notification")}.`,
    done: () => void (chosen("client") === client_id && (location.hash = link("clients"))),
  });
}
