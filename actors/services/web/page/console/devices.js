// The Devices screen: a searchable list beside the topic tree and the gateways. device.js shows one device.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen, link } from "./address.js";
import * as device from "./device.js";
import { ago, count, failureView, plural, severityView, typed } from "./parts.js";
import { Query } from "./session.js";

const ORDERS = Object.entries({ silent: "Silent first", newest: "Last seen", name: "Name" });
/** How long the rows stay in place under a resting pointer or focus. */
const HOLD_MS = 5000;

const list = new Query("devices");
const order = () => chosen("order") || "silent";
/** @type {{link: Element | null, sinceMs: number}} */
let held = { link: null, sinceMs: 0 };
let hasLeft = false;

export const question = () => (chosen("device") ? "What has this device sent?" : "Which devices are silent?");

export const leave = () => void (hasLeft = true);

export function refresh() {
  if (chosen("device")) return void device.refresh();
  const wanted = {
    search: chosen("search"), state: chosen("state"), topic: chosen("topic"), order: order(), page: Number(chosen("page")) || 0,
  };
  const isOther = JSON.stringify(wanted) !== JSON.stringify(list.answered);
  if (hasLeft && isOther) list.data = null; // the rows of an earlier visit would pass for the answer to this one
  hasLeft = false;
  // Do not reorder the rows while the user aims at a link. A pointer that was left there must not freeze the list.
  const aimed = document.querySelector(".devices tbody a:focus-visible") ?? document.querySelector(".devices tbody a:hover");
  if (aimed !== held.link) held = { link: aimed, sinceMs: performance.now() };
  const isHeld = aimed && performance.now() - held.sinceMs < HOLD_MS;
  if (!isHeld || isOther) list.load(wanted);
}

/** Change what is listed, and return to the first page. @param {Record<string, string>} changes */
const narrow = (changes) => choose({ ...changes, page: "" });

export function view() {
  if (chosen("device")) return device.view();
  const { data } = list;
  if (!data && list.failure) return html`${failureView(list)}<div class="card">${controlsView()}</div>`;
  if (!data) return html`<p class="muted" aria-busy="true">Loading…</p>`;
  const hasTopics = data.levels.length || chosen("topic");
  return html`
    ${failureView(list)}
    <p class="answer ${data.alarms.critical ? "bad" : data.silent || data.note || data.alarms.devices || data.alarms.note ? "warn" : data.total ? "good" : ""}">
      <b>${data.total ? `${data.silent ? count(data.silent) : "None"} of ${plural(data.total, "device")}.` : "No device is listed yet."}</b>
      ${data.note}
      ${alarmsView(data.alarms)}
    </p>
    <div class="devices ${hasTopics || data.gateways.length ? "with-side" : ""}">
      <div class="card stack">${controlsView()} ${tableView(data)}</div>
      <div class="stack apart">${hasTopics ? treeView(data) : nothing} ${data.gateways.length ? gatewaysView(data) : nothing}</div>
    </div>`;
}

/** @param {{devices: number, critical: number, note: string}} alarms */
function alarmsView({ devices, critical, note }) {
  const text = `${plural(devices, "device")} in alarm${critical ? `, ${count(critical)} critical` : ""}`;
  return html`${devices ? html`<a href=${link("devices", { state: "alarm" })}><b>${text}</b></a>` : nothing} ${note}`;
}

/** @param {{alarms: {severity: string, condition: string, muted: boolean}[], alarm_count: number}} device */
const badgesView = ({ alarms, alarm_count }) => html`<div class="in-alarm">
  ${alarms.map(({ severity, condition, muted }) => severityView(severity, html`: <bdi>${condition}</bdi>${muted ? ", muted" : ""}`))}
  ${alarm_count > alarms.length ? `+${count(alarm_count - alarms.length)}` : nothing}
</div>`;

function controlsView() {
  const only = (/** @type {string} */ state, /** @type {string} */ title) =>
    html`<button aria-pressed=${chosen("state") === state} @click=${() => narrow({ state: chosen("state") === state ? "" : state })}>${title}</button>`;
  return html`<div class="controls">
    <label>Search by name, topic or client
      <input type="search" spellcheck="false" maxlength="256" .value=${chosen("search")}
        @input=${(/** @type {Event} */ event) => narrow({ search: typed(event) })}>
    </label>
    <div class="tabs">${only("silent", "Only silent")} ${only("alarm", "Only in alarm")}</div>
    <div class="tabs" role="group" aria-label="Order">
      ${ORDERS.map(([one, title]) => html`<button aria-pressed=${one === order()} @click=${() => narrow({ order: one })}>${title}</button>`)}
    </div>
  </div>`;
}

/** A stale value has its age, because the device may have been seen since. @param {any} value */
const valueView = ({ name, text, time_s, stale }) => device.pairView(name, stale ? `${text} (${ago(time_s)})` : text);

/** @param {any} answer */
function tableView({ devices, found, page, pages, cut_off, station }) {
  const row = (/** @type {any} */ one) => html`<tr>
    <th scope="row"><a href=${link("devices", { device: one.name })}><bdi>${one.name}</bdi></a>${one.alarm_count ? badgesView(one) : nothing}</th>
    <td>${device.stateView(one, cut_off)}</td>
    <td class="number">${ago(one.seen_s)}</td>
    <td><span class="attributes">${one.position ? device.pairView("position", device.positionText(one.position)) : nothing}${one.values.map(valueView)}</span></td>
  </tr>`;
  const turn = (/** @type {string} */ title, /** @type {number} */ to) =>
    html`<button ?disabled=${to < 0 || to >= pages} @click=${() => choose({ page: String(to) })}>${title}</button>`;
  return html`
    <div class="controls">
      <p class="muted" role="status">
        ${plural(found, "device")} found${chosen("topic") ? html` under <bdi class="code">${chosen("topic")}</bdi>` : nothing}${pages > 1 ? `, page ${count(page + 1)} of ${count(pages)}` : ""}.
      </p>
      ${pages > 1 ? html`<p>${turn("Previous", page - 1)} ${turn("Next", page + 1)}</p>` : nothing}
    </div>
    <table aria-label="Devices" ?hidden=${!found}>
      <thead><tr><th>Device</th><th>State</th><th class="number">Last seen</th><th>Last values</th></tr></thead>
      <tbody>${devices.map(row)}</tbody>
    </table>
    <p class="muted">
      A device is named by <code>${station}</code> or <code>device</code>, or else by its topic or client id.
      It is silent once it is reported offline or has an alarm for silence, or after two of its usual intervals without a reading, and at least two minutes.
      A condition with a shorter limit raises its alarm earlier.
    </p>`;
}

/** Show the path to the chosen level, and the levels below it. @param {any} answer */
function treeView({ levels, more_levels }) {
  /** @type {string} */
  const topic = list.answered.topic;
  const path = topic.split("/").slice(0, -1);
  const button = (/** @type {string} */ name, /** @type {string} */ to) =>
    html`<button aria-pressed=${to === topic} @click=${() => narrow({ topic: to })}><bdi>${name || "(empty)"}</bdi></button>`;
  const level = (/** @type {any} */ { name, total, silent, seen_s }) => html`<li>
    ${button(name, `${topic}${name}/`)}
    ${silent ? html`<span class="badge bad">${count(silent)} silent</span>` : nothing}
    <span class="muted">${total > 1 ? plural(total, "device") : ago(seen_s)}</span>
  </li>`;
  return html`<section class="card stack">
    <h2>Topics</h2>
    <div class="chips" role="group" aria-label="Chosen topic">
      ${button("All topics", "")} ${path.map((name, depth) => button(name, `${path.slice(0, depth + 1).join("/")}/`))}
    </div>
    <ul class="levels">${levels.map(level)}</ul>
    ${more_levels ? html`<p class="muted">And ${count(more_levels)} more; search to find them.</p>` : nothing}
  </section>`;
}

/** @param {any} answer */
function gatewaysView({ gateways, more_gateways }) {
  const row = (/** @type {any} */ { name, connected, since_s }) => html`<li>
    <a href=${link("devices", { search: name })}><bdi>${name}</bdi></a>
    <span class="badge ${connected ? "good" : connected === null ? "" : "bad"}">
      ${connected ? "connected" : connected === null ? "unknown" : "cut off"}
    </span>
    ${connected ? nothing : html`<span class="muted">last seen ${ago(since_s)}</span>`}
  </li>`;
  return html`<section class="card stack">
    <h2>Gateways</h2>
    <ul class="levels">${gateways.map(row)}</ul>
    ${more_gateways ? html`<p class="muted">And ${count(more_gateways)} more; search to find them.</p>` : nothing}
  </section>`;
}
