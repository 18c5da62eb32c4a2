// The Size screen: load and slice counts over the last hour, and the autoscaler's reasons.

import { html, nothing } from "../vendor/lit-html.js";
import { chartView } from "./chart.js";
import { clock, commandView, count, failureView, layerName, operationView, percent, plural } from "./parts.js";
import { Query } from "./session.js";

/** @type {Record<string, string>} */
const MODES = { auto: "sets the sizes", advise: "only advises", manual: "is switched to manual" };

const size = new Query("size");

export const question = "Why is the cluster this size?";
export const refresh = () => size.load();

export function view() {
  if (!size.data) return failureView(size);
  const { times, publications_per_s, notifications_per_s, layers, grid, autoscaler, decisions, operations } = size.data;
  const load = chartView(
    `Publications per second: ${course(publications_per_s, count)}`,
    times,
    { label: "Publications per second", scale: "rate", values: publications_per_s },
    { label: "Notifications per second", scale: "rate", values: notifications_per_s },
  );
  const { workers } = size.data;
  const busiest = workers?.slices.at(-1) ? workers : [...layers].sort((one, other) => total(other.use) - total(one.use))[0];
  const growth = busiest.layer === "matcher" && grid
    ? `matcher_copies=${grid.copies + 1}`
    : `${busiest.layer}s=${busiest.slices.at(-1) + 1}`;
  return html`
    ${size.failure ? failureView(size) : answerView(size.data)}
    <section class="card stack">
      <h2>Load since ${clock(times[0])}</h2>
      ${load}
    </section>
    ${workers ? layerView(workers) : nothing}
    <div class="columns four wide">${layers.map(layerView)}</div>
    <div class="columns">
      ${autoscaler ? listView("Decisions", decisions.map(decisionView)) : nothing}
      ${listView("Changes", operations.map(operationView))}
    </div>
    ${autoscaler
      ? commandView("Every stage of a decision", "autoscaler explain -v")
      : commandView(busiest === workers ? "Add a worker" : "Grow the busiest layer", `scale ${growth}`)}`;
}

/** @param {number[]} values */
const total = (values) => values.reduce((sum, value) => sum + value, 0);

/** Describe a chart line for screen readers. @param {number[]} values @param {(value?: number) => string} format */
function course(values, format) {
  const known = values.filter((value) => value != null);
  if (!known.length) return "not measured yet";
  return `${format(known.at(-1))} now, between ${format(Math.min(...known))} and ${format(Math.max(...known))}`;
}

/** @param {{autoscaler: any, follows_load: boolean}} screen */
function answerView({ autoscaler, follows_load }) {
  if (follows_load) {
    return html`<p class="answer">
      <b>The cluster follows its load.</b> It adds processes while it stays busy, and removes them when it stays quiet.
    </p>`;
  }
  if (!autoscaler) return html`<p class="answer"><b>The sizes are set by hand.</b> The configuration names no autoscaler.</p>`;
  const { policy, mode, paused, trouble } = autoscaler;
  return html`<p class="answer ${trouble || paused ? "warn" : ""}">
    <b>The autoscaler ${paused ? "is paused" : MODES[mode]}.</b> Its policy is <bdi>${policy}</bdi>.
    ${trouble ? `It failed and was restarted: ${trouble}` : nothing}
  </p>`;
}

/** @param {any} layer */
function layerView({ layer, slices, use, why_not_more, why_not_less }) {
  const grid = layer === "matcher" ? size.data.grid : null;
  const isLeftAlone = size.data.decisions.length && !why_not_more && !why_not_less && !size.data.workers?.why_not_more;
  const label = layer === "worker" ? "Workers" : "Slices";
  const chart = chartView(
    `${label}: ${course(slices, count)}. Busiest in use: ${course(use, percent)}`,
    size.data.times,
    { label: "Busiest in use", scale: "share", values: use },
    { label, scale: "slices", values: slices },
  );
  return html`<section class="card stack">
    <h2>${plural(slices.at(-1), layerName(layer))}</h2>
    ${grid ? html`<p class="muted">Partitions: ${count(grid.partitions)}. Copies of each: ${count(grid.copies)}.</p>` : nothing}
    ${chart}
    ${isLeftAlone ? html`<p class="muted">The autoscaler's last decision does not concern this layer.</p>` : nothing}
    <dl>
      ${why_not_more ? html`<dt>Why not more?</dt><dd>${why_not_more}</dd>` : nothing}
      ${why_not_less ? html`<dt>Why not fewer?</dt><dd>${why_not_less}</dd>` : nothing}
    </dl>
  </section>`;
}

/** @param {{at_s: number, what: string, outcome: string, reasons: string[]}} decision */
function decisionView({ at_s, what, outcome, reasons }) {
  return html`
    <p><span class="muted">${clock(at_s)}</span> <b>${what}</b> ${outcome ? html`<span class="badge">${outcome}</span>` : nothing}</p>
    ${reasons.map((reason) => html`<p class="muted">${reason}</p>`)}`;
}

/** @param {string} title @param {unknown[]} items */
function listView(title, items) {
  return html`<section class="card stack">
    <h2>${title}</h2>
    ${items.length
      ? html`<ol class="rows">${items.map((item) => html`<li>${item}</li>`)}</ol>`
      : html`<p class="muted">None yet.</p>`}
  </section>`;
}
