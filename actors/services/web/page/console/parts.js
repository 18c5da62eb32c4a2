// Formatters and components that the screens share: numbers, publications, errors and copyable commands.

import { html, nothing } from "../vendor/lit-html.js";
import { session } from "./session.js";

/** @typedef {number | null | undefined} Measure a number that may not be known */

/** @param {Intl.NumberFormatOptions} options */
function formatter(options) {
  const { format } = new Intl.NumberFormat("en", options);
  return (/** @type {Measure} */ value) => (value == null ? "–" : format(value));
}

export const count = formatter({ maximumFractionDigits: 0 });
export const compact = formatter({ notation: "compact", maximumSignificantDigits: 3 });
export const percent = formatter({ style: "percent" });
export const share = formatter({ style: "percent", maximumSignificantDigits: 3 });
const significant = formatter({ maximumSignificantDigits: 3 });

/** @param {Measure} ms */
export function duration(ms) {
  if (ms == null) return "–";
  return ms < 1000 ? `${significant(ms)} ms` : `${significant(ms / 1000)} s`;
}

/** @param {number} number @param {string} noun */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Render a text of the server, which puts commands and settings in backticks. @param {string} text */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** @param {string} layer */
export const layerName = (layer) => layer.replace("_", " ");

const isToday = (/** @type {number} */ seconds) => new Date(seconds * 1000).toDateString() === new Date().toDateString();

/** @type {Intl.DateTimeFormat | undefined} made at first use, because that is slow and several screens show no time */
let times;
const timeFormat = () => (times ??= new Intl.DateTimeFormat("en-GB", { timeStyle: "long" }));
/** Return the browser's time zone, in which the console shows and reads all times. */
export const zoneName = () => timeFormat().resolvedOptions().timeZone;

/** Return the time of day and its zone, with the date unless that is today. @param {number} seconds since 1970 */
export function clock(seconds) {
  const date = new Date(seconds * 1000);
  if (Number.isNaN(date.getTime())) return "an invalid time";
  return `${isToday(seconds) ? "" : `${date.toLocaleDateString("en-GB", { dateStyle: "medium" })}, `}${timeFormat().format(date).replace(/GMT(\+0)?$/, "UTC")}`;
}

/** Return a range of times. An end without a date would seem to be on the day of the start. @param {number} from_s @param {number} to_s */
export function between(from_s, to_s) {
  const [from, to] = [from_s, to_s].map(clock);
  const zone = to.slice(to.lastIndexOf(" "));
  return `${from.endsWith(zone) ? from.slice(0, -zone.length) : from} to ${isToday(to_s) && !isToday(from_s) ? "today, " : ""}${to}`;
}

/** Download a CSV file. @param {string} title @param {string} text */
export function saveCsv(title, text) {
  const href = URL.createObjectURL(new Blob(["\ufeff", text], { type: "text/csv" })); // Excel needs the mark
  const name = title.replace(/[^\p{L}\p{N}]+/gu, "-").slice(0, 48);
  Object.assign(document.createElement("a"), { href, download: `${name}.csv` }).click();
  URL.revokeObjectURL(href);
}

/** Return a period in its largest unit, such as "3 min". @param {number} seconds */
export function period(seconds) {
  const units = /** @type {const} */ ([[86400, "d"], [3600, "h"], [60, "min"]]);
  const [size, unit] = units.find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.floor(Math.max(seconds, 0) / size)} ${unit}`;
}

/** @param {number} seconds since 1970 */
export const ago = (seconds) => `${period(Date.now() / 1000 - seconds)} ago`;

/** @param {Event} event */
export const typed = (event) => /** @type {HTMLInputElement} */ (event.target).value;

/** @param {string} severity a condition that has none counts as a warning @param {unknown} [detail] */
export const severityView = (severity, detail) =>
  html`<span class="badge ${{ critical: "bad", info: "" }[severity] ?? "warn"}">${severity || "warning"}${detail}</span>`;

/** @param {any} publication as `SeenPublication.shown` makes it */
export function publicationView({ at_s, publisher, sequence, what, attributes, more }) {
  const pair = (/** @type {string[]} */ [name, value]) => html`<span><bdi>${name}</bdi> <bdi>${value}</bdi></span> `;
  return html`
    <span class="origin">
      <b>${at_s ? clock(at_s) : "As pasted"}</b>
      ${publisher ? html`from <bdi>${publisher}</bdi>, sequence ${sequence}` : nothing}
      ${what && what !== "reading" ? html`<span class="badge">${what}</span>` : nothing}
    </span>
    <span class="attributes">${attributes.map(pair)}${more ? `and ${count(more)} more` : nothing}</span>`;
}

/**
 * Render the error of a query or change, marking the position in its `text`.
 * @param {import("./session.js").Query | import("./session.js").Change} request
 */
export function failureView({ failure, answered, data }) {
  if (!failure) return nothing;
  const { error, position } = failure;
  return html`<div class="failure" role="alert">
    <p>${position == null ? withCode(error) : error}${data ? ". What you see is its last answer." : ""}</p>
    ${position == null ? nothing : marked([...answered.text], position)}
  </div>`;
}

/** @param {string[]} characters code points, as the server counts them @param {number} at */
function marked(characters, at) {
  const before = characters.slice(Math.max(at - 60, 0), at).join("");
  return html`<pre>${before}<mark>${characters[at] ?? " "}</mark>${characters.slice(at + 1, at + 60).join("")}</pre>`;
}

/** Return a note on which publications the matched output lacks. */
export function outputNote() {
  if (session.about.output === "none") return "This cluster records no publications: output.path is not set.";
  const delay = `Publications are recorded within ${session.about.output_delay_s} s`;
  return session.about.output === "all" ? `${delay}.` : `${delay}, and only if they matched: output.all is not set.`;
}

let copied = "";

/**
 * Show a command with a button that copies it.
 * @param {string} purpose
 * @param {string} line the arguments of `kittiwake`
 * @param {string} option the --config option that selects this cluster
 */
export function commandView(purpose, line, option = session.about.option) {
  const command = `kittiwake ${line}${option}`;
  async function copy(/** @type {Event} */ event) {
    const code = /** @type {Element} */ (/** @type {Element} */ (event.target).previousElementSibling);
    try {
      await navigator.clipboard.writeText(command);
      copied = command;
      session.redraw();
    } catch {
      getSelection()?.selectAllChildren(code); // there is no clipboard without TLS, except on loopback
    }
  }
  return html`<div class="command">
    <span class="muted">${purpose}</span><code class="cut">${command}</code>
    <button type="button" aria-live="polite" @click=${copy}>
      ${copied === command ? "Copied" : "Copy"}<span class="spoken">: ${purpose}</span>
    </button>
  </div>`;
}

/** Show one change of the cluster's size. @param {any} operation */
export function operationView({ what, state, reason, groups_moved, groups_minimum, entries, duration_ms, phases_ms }) {
  const level = state === "done" ? "good" : state === "aborted" ? "bad" : "warn";
  const phase = (/** @type {[string, number]} */ [name, ms]) => html`<li>${name} <b>${duration(ms)}</b></li>`;
  return html`
    <p><b>${what}</b> <span class="badge ${level}">${state}</span></p>
    ${state === "running" && groups_minimum
      ? html`<progress aria-label="Key groups moved" max=${groups_minimum} value=${groups_moved}></progress>`
      : nothing}
    <p class="muted">
      ${duration(duration_ms)}; ${plural(groups_moved, "key group")} with ${plural(entries, "subscription")} moved.
      ${reason}
    </p>
    <ol class="phases">${phases_ms.map(phase)}</ol>`;
}
