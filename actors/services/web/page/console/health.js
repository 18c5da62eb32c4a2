// The Health screen: the verdict, and a card for each part that is in use.

import { html, nothing } from "../vendor/lit-html.js";
import { link } from "./address.js";
import { ago, capital, commandView, count, failureView, period, plural, severityView, withCode } from "./parts.js";
import { Query, session } from "./session.js";
import { isFailing, stateView } from "./sinks.js";

const ROWS_SHOWN = 5;
/** @type {Record<string, string>} */
const LINK_TEXTS = { size: "See the sizes", sinks: "See the sinks", alarms: "See the conditions" };

const health = new Query("health");

export const question = "Is everything being delivered?";
export const refresh = () => health.load();

export function view() {
  if (!health.data) return failureView(health);
  const { findings, publications_per_s, devices, alarms, sinks, links, pipeline } = health.data;
  const { operator } = session.about;
  return html`
    ${health.failure ? failureView(health) : verdictView(findings)}
    <div class="parts">
      ${card(html`<a href=${link("devices")}>Devices</a>`, known(devices) ?? devicesView(devices, publications_per_s))}
      ${card(html`<a href=${link("alarms")}>Active alarms</a>`, known(alarms) ?? alarmsView(alarms))}
      ${operator && sinks ? card(html`<a href=${link("sinks")}>Sinks</a>`, sinksView(sinks)) : nothing}
      ${devices.gateways?.length ? card("Gateways", gatewaysView(devices.gateways)) : nothing}
      ${links?.length ? card("Links", linksView(links)) : nothing} ${pipeline ? card("Pipeline", pipelineView(pipeline)) : nothing}
    </div>
    ${operator ? commandView("In a terminal", "status") : nothing}`;
}

/** @param {{level: string, text: string, see?: string}[]} findings the worst first */
function verdictView(findings) {
  if (!findings.length) {
    const reason = session.about.operator
      ? "All processes answer, no sink, condition or link is stuck, and nothing was lost recently."
      : "The broker is serving.";
    return html`<p class="answer good"><b>Yes.</b> ${reason}</p>`;
  }
  return html`<ul class="answer ${findings[0].level}">
    <li><b>${findings[0].level === "bad" ? "No." : "This needs attention."}</b></li>
    ${findings.map(({ text, see }) =>
      html`<li>${withCode(text)} ${see ? html`<a href="#/${see === "alarms" ? "alarms?show=conditions" : see}">${LINK_TEXTS[see] ?? "See who"}</a>` : nothing}</li>`)}
  </ul>`;
}

/** @param {unknown} title @param {unknown} content */
const card = (title, content) => html`<section class="card stack"><h2>${title}</h2>${content}</section>`;

/** @param {string | undefined} text */
const note = (text) => (text ? html`<p class="muted">${withCode(text)}</p>` : nothing);

/** Return why a summary is missing, or null if it is there. @param {{unknown?: string}} summary */
const known = ({ unknown }) => (unknown ? note(`Not known: ${unknown}.`) : null);

/** @param {number} number @param {unknown} text */
const figure = (number, text) => html`<p class="figure"><b>${count(number)}</b> <span>${text}</span></p>`;

/** @param {string} level @param {string} text */
const badge = (level, text) => html`<span class="badge ${level}">${text}</span>`;

/** @typedef {{name: unknown, state: unknown, detail?: string, fine: boolean}} Row */

/** List the first few rows, beginning with those that need attention. @param {Row[]} rows @param {string} none */
function rowsView(rows, none = "") {
  const sorted = rows.toSorted((one, other) => Number(one.fine) - Number(other.fine));
  const rest = sorted.slice(ROWS_SHOWN);
  const row = (/** @type {Row} */ { name, state, detail }) => html`<li><p><bdi>${name}</bdi> ${state}</p>${note(detail)}</li>`;
  return html`<ul class="rows brief">${sorted.slice(0, ROWS_SHOWN).map(row)}</ul>
    ${rest.length
      ? html`<details><summary>${count(rest.length)} more</summary><ul class="rows brief">${rest.map(row)}</ul></details>`
      : note(rows.length ? "" : none)}`;
}

/** @param {{total: number, silent: number, note?: string}} devices @param {number | null | undefined} rate */
function devicesView({ total, silent, note: remark }, rate) {
  const state = silent
    ? html`<a class="warn" href=${link("devices", { state: "silent" })}>${count(silent)} silent</a>`
    : total ? "None is overdue by its usual interval." : remark ? "" : "No device has reported yet.";
  return html`${figure(total, state)} ${note(rate == null ? "" : `${plural(Math.round(rate), "publication")} per second.`)} ${note(remark)}`;
}

/** @param {{active: number, unacknowledged: number, critical: number, newest: any[], note?: string}} alarms */
function alarmsView({ active, unacknowledged, critical, newest, note: remark }) {
  const state = unacknowledged
    ? html`<span class="bad">${count(unacknowledged)} not acknowledged${critical ? `, ${count(critical)} critical` : ""}</span>`
    : active ? "All are acknowledged." : remark ? "" : "No alarm is active.";
  const rows = newest.map(({ condition, key, severity, since_s, acknowledged, muted_until_s }) => ({
    name: html`${severityView(severity)} ${key ? `${condition}: ${key}` : condition} ${muted_until_s ? badge("", "muted") : nothing}`,
    state: acknowledged ? badge("", "acknowledged") : badge("bad", `for ${period(Date.now() / 1000 - since_s)}`),
    fine: acknowledged,
  }));
  return html`${figure(active, state)} ${rowsView(rows)} ${note(remark)}`;
}

/** @param {any[]} sinks */
function sinksView(sinks) {
  const rows = sinks.map((sink) => {
    const fine = !isFailing(sink);
    const detail = [sink.queued && `${count(sink.queued)} queued.`, !fine && sink.error && capital(sink.error), sink.warning && capital(sink.warning)];
    return { name: sink.name, state: stateView(sink), detail: detail.filter(Boolean).join(" "), fine };
  });
  return rowsView(rows, "No sink is configured.");
}

/** @param {{name: string, connected: boolean | null, since_s: number | null}[]} gateways */
function gatewaysView(gateways) {
  const rows = gateways.map(({ name, connected, since_s }) => ({
    name: html`<a href=${link("devices", { search: name })}>${name}</a>`,
    state: connected ? badge("good", "connected") : connected === null ? badge("", "unknown") : badge("bad", "cut off"),
    detail: connected || !since_s ? "" : `Last seen ${ago(since_s)}.`,
    fine: connected !== false,
  }));
  return rowsView(rows);
}

/** @param {any[]} links the fields of `Flow`, and `healthy` */
function linksView(links) {
  const rows = links.map(({ kind, name, cut_s, error, problems, healthy }) => ({
    name: `${capital(kind)} ${name}`,
    state: cut_s ? badge(healthy ? "warn" : "bad", `cut for ${period(cut_s)}`) : healthy ? badge("good", "connected") : badge("bad", "unhealthy"),
    detail: capital([cut_s && error, ...problems].filter(Boolean).join("; ")),
    fine: healthy && !cut_s,
  }));
  return rowsView(rows);
}

/** @param {{state: string, error: string, tables: any[]}} pipeline */
function pipelineView(pipeline) {
  const { state, error, tables } = pipeline;
  const level = state === "running" ? "good" : state === "starting" ? "warn" : "bad";
  const rows = tables.map(({ name, rows, lag_s, error }) => ({
    name: `Table ${name}`,
    state: error ? badge("bad", "failing") : badge("", lag_s >= 1 ? `${period(lag_s)} behind` : "up to date"),
    detail: error || `${plural(rows, "row")}.`,
    fine: !error,
  }));
  return rowsView([{ name: "Process", state: badge(level, state), detail: capital(error), fine: false }, ...rows]);
}
