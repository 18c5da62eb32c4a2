// The Cluster screen: the rates, the four layers in pipeline order, and data losses.

import { html, nothing } from "../vendor/lit-html.js";
import {
  capital, commandView, compact, count, duration, failureView, layerName, operationView, percent, plural,
} from "./parts.js";
import { Query } from "./session.js";

/** @type {Record<string, string>} */
const JOBS = {
  connection_point: "accept, queue and deliver",
  access_point: "stamp and route",
  matcher: "find the subscriptions",
  exit_point: "join, order and record",
};
// Utilisation thresholds for yellow and red, as in `kittiwake top`.
const BUSY = 0.7;
const OVERLOADED = 0.85;

const overview = new Query("overview");

export const question = "How busy are the four layers?";
export const refresh = () => overview.load();

export function view() {
  if (!overview.data) return failureView(overview);
  const { publications_per_s, notifications_per_s, delay_ms, books, layers, losses, operation } = overview.data;
  const { clients, durable_sessions, service_loads, workers, latency_caveat } = overview.data;
  const spread = delay_ms.count ? `99% within ${duration(delay_ms.p99)}` : "not measured just now";
  return html`
    ${failureView(overview)}
    <div class="columns four">
      ${figure("Publications per second", count(publications_per_s), `${count(books.in_flight)} in flight`)}
      ${figure("Notifications per second", count(notifications_per_s), `${plural(books.matched, "publication")} matched so far`)}
      ${figure("Median latency", duration(delay_ms.p50), latency_caveat ? `${spread}, but ${latency_caveat}` : spread)}
      ${figure("Clients", count(clients), plural(durable_sessions, "durable session"))}
    </div>
    <div class="card">
      <div class="layers">${layers.map(layerView)}</div>
      <p class="way-back muted">
        <span>back to the subscribers' connection points: ${plural(layers[0].backlog, "message")} in flight</span>
      </p>
    </div>
    ${workers.length > 1 ? loadsView("Workers", workers) : nothing}
    ${loadsView("Processes that do not scale", Object.entries(service_loads))}
    <div class="columns">
      <section class="card stack"><h2>What was lost, and why</h2>${lossesView(losses)}</section>
      <section class="card stack">
        <h2>${operation?.state === "running" ? "Change in progress" : "The last change"}</h2>
        ${operation ? operationView(operation) : html`<p class="muted">The cluster has not changed its size.</p>`}
      </section>
    </div>
    ${commandView("In a terminal", "top")}`;
}

/** @param {string} name @param {string} value @param {string} note */
function figure(name, value, note) {
  return html`<p class="card figure"><span>${name}</span> <b>${value}</b> <span class="muted">${note}</span></p>`;
}

/** @param {any} layer @param {number} place */
function layerView({ layer, count: total, grid, backlog, slices }, place) {
  return html`
    ${place ? laneView(backlog) : nothing}
    <section class="stack">
      <div><h2>${capital(layerName(layer))}s</h2><p class="muted">${JOBS[layer]}${grid ? `: ${grid}` : nothing}</p></div>
      <ul class="stack">${slices.map((/** @type {any} */ slice) => sliceView(layer, slice))}</ul>
      ${total > slices.length ? html`<p class="muted">and ${total - slices.length} more with less load</p>` : nothing}
    </section>`;
}

/** Render an arrow whose width grows with the backlog between two layers. @param {number} backlog */
function laneView(backlog) {
  const half = Math.min(1 + 2 * Math.log10(1 + backlog), 10);
  return html`<p class="lane">
    <svg viewBox="0 -16 56 32" aria-hidden="true"><path d="M2 ${-half}H42v-5L54 0L42 ${half + 5}v-5H2z" /></svg>
    <span><b>${compact(backlog)}</b> in flight</span>
  </p>`;
}

/** @param {string} layer @param {any} slice */
function sliceView(layer, slice) {
  const { slot, state, partition, useful_share: use, publications_per_s, subscriptions, clients, resident_bytes } = slice;
  const level = state === "lost" || use > OVERLOADED ? "bad" : state !== "serving" || use > BUSY ? "warn" : "";
  const facts = [
    partition != null && `partition ${partition}`,
    publications_per_s != null && `${compact(publications_per_s)}/s`,
    layer === "matcher" && subscriptions != null && plural(subscriptions, "filter"),
    layer === "connection_point" && clients != null && plural(clients, "client"),
    slice.forwarded && `${count(slice.forwarded)} more forwarded`,
    resident_bytes && `${count(resident_bytes / 1e6)} MB`,
    slice.worker != null && overview.data.workers.length > 1
      ? `in worker ${slice.worker}`
      : slice.shared_process && "in the shared process",
  ];
  return html`<li class="slice ${level}">
    <p><b>Slot ${slot}</b> <span>${state === "serving" && use != null ? `${percent(use)} in use` : state}</span></p>
    <progress aria-hidden="true" value=${use ?? 0}></progress>
    <p class="muted">${facts.filter(Boolean).join(" · ")}</p>
  </li>`;
}

/** @param {string} title @param {[string | number, number][]} loads */
function loadsView(title, loads) {
  if (!loads.length) return nothing;
  return html`<section class="card stack">
    <h2>${title}</h2>
    <table>
      <thead><tr><th>Process</th><th class="number">Share of one core</th></tr></thead>
      <tbody>${loads.map(([name, load]) => html`<tr><td>${name}</td><td class="number">${percent(load)}</td></tr>`)}</tbody>
    </table>
  </section>`;
}

/** @param {{what: string, recent: number, total: number}[]} losses */
function lossesView(losses) {
  if (!losses.length) return html`<p class="muted">Nothing, since the current processes started.</p>`;
  return html`<table>
    <thead><tr><th>What</th><th class="number">Last minute</th><th class="number">Total</th></tr></thead>
    <tbody>
      ${losses.map(({ what, recent, total }) =>
        html`<tr><td>${what}</td><td class="number">${count(recent)}</td><td class="number">${count(total)}</td></tr>`)}
    </tbody>
  </table>`;
}
