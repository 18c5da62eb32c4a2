// One device's page: its alarms, its chart, its last values, and its last payload with the attributes that were read from it.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen, link } from "./address.js";
import * as alarms from "./device-alarms.js";
import { LINES_MAX, linesView } from "./device-chart.js";
import { readingsButton } from "./device-readings.js";
import { openDialog } from "./dialog.js";
import { ago, clock, failureView, period, plural, saveCsv, zoneName } from "./parts.js";
import { Query, session } from "./session.js";

const PERIODS = Object.entries({ Hour: 1, Day: 24, Week: 168, Month: 744 });
/** @type {Record<string, string>} */
const FORMATS = {
  json: "JSON", auto: "a text or a number", influx: "InfluxDB line protocol", ultralight: "Ultralight 2.0",
  cbor: "CBOR", msgpack: "MessagePack", sparkplug: "Sparkplug B",
};

const device = new Query("device");
const chart = new Query("device-chart");
const awaited = new Query("device-message");
const sheet = new Query("device-csv");
let charted = "";

/** Return a query's answer, unless that is about the device that was open before. @param {Query} query */
const own = (query) => (query.answered?.device === chosen("device") ? query : null);
const hours = () => Number(chosen("hours")) || 24;
/** @returns {[number, number] | null} */
const range = () => (chosen("to") ? [Number(chosen("from")), Number(chosen("to"))] : null);
const request = () => ({ device: chosen("device"), names: chosen("lines") ? lines() : null, hours: hours(), period: range() });
/** @returns {string[]} */
const drawable = () => own(device)?.data?.values.flatMap((/** @type {any} */ one) => (one.charted ? [one.name] : [])) ?? [];

/** Return the chosen attributes. The address has them as lines of text, and a single empty line for none. */
function lines() {
  /** @type {string[]} */
  const names = chosen("lines") ? chosen("lines").split("\n") : own(chart)?.data?.lines.map((/** @type {any} */ one) => one.name) ?? [];
  return [...new Set(names)].filter((name) => drawable().includes(name)).slice(0, LINES_MAX);
}

export async function refresh() {
  const loaded = device.load({ device: chosen("device") });
  // The server chooses the first lines, so a new page asks for its chart without waiting for the device.
  const isEarly = !own(device) && !chosen("lines");
  if (isEarly) chart.load(request());
  alarms.refresh(chosen("device"));
  await loaded;
  if (isEarly) return void (charted = "");
  const seenS = own(device)?.data?.seen_s;
  const wanted = request();
  // A complete chart changes only with a new reading, or with the alarms, which decide its first lines.
  const state = JSON.stringify([wanted, seenS, alarms.activeCount()]);
  if (!seenS || (state === charted && !chart.failure && chart.data?.complete)) return;
  charted = chart.busy ? "" : state; // a request in flight may lack the newest reading
  chart.load(wanted);
}

/** Show whether a device reports. @param {any} one @param {string[]} cutOff the gateways that are cut off */
export function stateView({ silent, offline_s, gateway, alarm_count }, cutOff) {
  return html`<span class="badge ${silent ? "bad" : alarm_count ? "" : "good"}">${offline_s ? "offline" : silent ? "silent" : "reporting"}</span>
    ${cutOff.includes(gateway) ? html`<span class="badge warn">gateway cut off</span>` : nothing}`;
}

/** @param {string} name @param {string} text */
export const pairView = (name, text) => html`<span><bdi>${name}</bdi> <bdi>${text}</bdi></span> `;

/** @param {{lat: number, lon: number, time_s: number}} position */
export const positionText = ({ lat, lon, time_s }) => `${lat.toFixed(5)}, ${lon.toFixed(5)} (${ago(time_s)})`;

/** @param {string} name */
function retire(name) {
  openDialog({
    title: `Retire ${name}`,
    fields: html`<p>The device leaves the list, and its alarms end. Its stored readings are kept, and it returns with its next reading.</p>`,
    action: "Retire",
    route: "device-retire",
    request: () => ({ device: name }),
    outcome: () => `The device ${name} is retired.`,
    done: () => void (location.hash = link("devices")),
  });
}

async function download() {
  await sheet.load(request());
  if (!sheet.failure) saveCsv(sheet.answered.device, sheet.data.csv);
}

export function view() {
  const one = own(device)?.data;
  return html`
    <p><a href=${link("devices")}>All devices</a></p>
    ${own(device) ? failureView(device) : html`<p class="muted" aria-busy="true">Loading…</p>`}
    ${one?.note ? html`<p class="answer warn">${one.note}</p>` : nothing}
    ${one ? html`
      <section class="card stack">
        <div class="controls">
          <h2 class="device-name"><bdi>${one.name}</bdi> ${stateView({ ...one, alarm_count: alarms.activeCount() }, one.cut_off)}</h2>
          ${one.may_retire ? html`<button @click=${() => retire(one.name)}>Retire…</button>` : nothing}
        </div>
        <p class="muted">
          Last seen ${ago(one.seen_s)}, at ${clock(one.seen_s)}${one.gateway ? html`, through the gateway <bdi>${one.gateway}</bdi>` : nothing}.
          ${one.offline_s ? `It was reported offline at ${clock(one.offline_s)}.` : nothing}
          ${one.position ? `Its last known position is ${positionText(one.position)}.` : nothing}
          ${one.interval_s ? `It usually reports ${one.interval_s > 10 ? "every" : "within"} ${period(one.interval_s)}.` : nothing}
        </p>
      </section>
      ${alarms.view(one.name)}
      <section class="card stack">${drawable().length ? chartView(one.seen_s) : html`<p>It has sent no values to chart.</p>`}</section>
      <div class="columns">${valuesView(one)} ${messageView(one)}</div>` : nothing}`;
}

/** Show the fields for the start and the end of the chart, in the browser's time zone. @param {number} seenS */
function rangeView(seenS) {
  const end = 3600 * Math.ceil(seenS / 3600); // whole hours, or each new reading would overwrite what is being typed
  const [from, to] = range() ?? [end - 3600 * (hours() + 1), end];
  const field = (/** @type {string} */ title, /** @type {number} */ seconds) => html`<label>${title}
    <input type="datetime-local" step="1" min="1970-01-02T00:00" name=${title} required
      .value=${new Date(1000 * seconds).toLocaleString("sv").replace(" ", "T")}>
  </label>`;
  function show(/** @type {SubmitEvent} */ event) {
    event.preventDefault();
    const form = new FormData(/** @type {HTMLFormElement} */ (event.target));
    const [from, to] = ["From", "To"].map((name) => String(Date.parse(String(form.get(name))) / 1000));
    choose({ from, to });
  }
  return html`<form class="controls chart-range" @submit=${show}>
    ${field("From", from)} ${field("To", to)} <button>Show this period</button>
    <button type="button" title="The points of the chart" ?disabled=${chart.outdated || !chart.data?.complete} @click=${download}>Download CSV</button>
    ${readingsButton({ ...request(), names: lines() })}
  </form>`;
}

/** @param {number} seenS */
function chartView(seenS) {
  const [names, data] = [lines(), own(chart)?.data];
  const toggle = (/** @type {string} */ name) =>
    choose({ lines: (names.includes(name) ? names.filter((one) => one !== name) : [...names, name]).join("\n") || "\n" });
  if (data) data.drawn ??= data.lines.filter((/** @type {any} */ line) => line.times.length);
  return html`
    <div class="controls">
      <div class="chips charted" role="group" aria-label="Attributes to chart">
        ${drawable().map((name) => html`<button aria-pressed=${names.includes(name)} @click=${() => toggle(name)}
          ?disabled=${names.length >= LINES_MAX && !names.includes(name)}><bdi>${name}</bdi></button>`)}
      </div>
      <div class="tabs" role="group" aria-label="Period">
        ${PERIODS.map(([title, length]) =>
          html`<button aria-pressed=${!range() && length === hours()} @click=${() => choose({ hours: String(length), from: "", to: "" })}>${title}</button>`)}
      </div>
    </div>
    ${own(chart) ? failureView(chart) : nothing} ${data?.drawn.length ? linesView(data.drawn, chart.answered.period, alarms.thresholds()) : nothing}
    <p class="muted">
      ${chart.failure ? nothing : data && !names.length ? "Choose attributes to chart."
        : !data?.complete ? "Reading the stored publications, newest first…"
        : data.drawn.length ? `${range() ? "" : "The period ends when the device was last seen. "}Drag across the chart to zoom in.`
        : "No stored reading of this period has these attributes."}
      ${data?.step_s ? `Each point is the mean of ${period(Math.ceil(data.step_s))}, with its range shaded.` : nothing}
      ${data?.misdated ? "Some readings have a timestamp outside this period, and are drawn at the time of their arrival." : nothing}
      ${names.length >= LINES_MAX ? `A chart has at most ${LINES_MAX} lines.` : nothing}
      The time zone is ${zoneName()}.
    </p>
    ${rangeView(seenS)} ${own(sheet) ? failureView(sheet) : nothing}`;
}

/** @param {any} one */
function valuesView({ values, has_more_values }) {
  const row = (/** @type {any} */ { name, text, time_s, stale }) =>
    html`<tr><th scope="row"><bdi>${name}</bdi></th><td><bdi class="code">${text}</bdi></td><td class="number ${stale ? "warn" : ""}">${ago(time_s)}</td></tr>`;
  return html`<section class="card stack">
    <h2>Last values</h2>
    <table class="last-values" aria-label="Last values">
      <thead><tr><th>Attribute</th><th>Value</th><th class="number">Taken</th></tr></thead>
      <tbody>${values.map(row)}</tbody>
    </table>
    ${has_more_values ? html`<p class="muted">It has sent more attributes than the newest ${values.length}, which are kept.</p>` : nothing}
  </section>`;
}

/** @param {any} one */
function messageView({ name, message: stored, problems }) {
  const waited = own(awaited);
  const { publisher, at_s, topic, payload, bytes, is_cut, format, attributes } = (stored.payload === null && waited?.data?.message) || stored;
  function wait() {
    awaited.load({ device: name });
    session.redraw();
  }
  const problemView = (/** @type {any} */ { problem, setting }) => html`<p class="answer warn">
    A recent payload on this topic ${problem}.
    ${setting ? html`To read it, add this to <code>mqtt.payloads</code>: <code>- ${setting}</code>` : nothing}
  </p>`;
  return html`<section class="card stack">
    <h2>Last payload</h2>
    <p class="origin">
      <b>${clock(at_s)}</b> from <bdi>${publisher}</bdi>${topic ? html` on <bdi class="code">${topic}</bdi>` : nothing}
    </p>
    ${payload === null ? nothing : html`<pre class="payload">${payload}${is_cut ? "…" : ""}</pre>`}
    <p>
      ${payload !== null ? `${plural(bytes, "byte")}${format ? ` of ${FORMATS[format] ?? format}` : ""}, read as:`
        : topic ? "The payload was not stored. It was read as:" : "It was published as attributes, without a payload:"}
    </p>
    <p class="attributes">${attributes.map((/** @type {string[]} */ [name, text]) => pairView(name, text))}</p>
    ${problems.map(problemView)}
    ${topic && stored.payload === null ? html`
      <p><button @click=${wait}>Show the next payload</button></p>
      <p class="muted" role="status">
        ${awaited.busy ? "Waiting for a message…"
          : waited?.data?.message === null ? "No message has arrived while waiting."
          : waited?.data?.message.payload === null ? "The message has attributes, but no payload of its own." : nothing}
      </p>
      ${waited ? failureView(awaited) : nothing}` : nothing}
  </section>`;
}
