// The Try screen: explains a filter as it is typed, and shows its recent and live matches.

import { html, nothing } from "../vendor/lit-html.js";
import { choose, chosen } from "./address.js";
import { commandView, count, failureView, outputNote, plural, publicationView, share, typed } from "./parts.js";
import { documentOf, post, Query, session } from "./session.js";

/** Subscribe only after the filter has been unchanged for this long. */
const SETTLED_MS = 400;

const trial = new Query("try");
/** @type {{text: string, stop: AbortController, frame: any, ended: boolean} | null} the live subscription */
let live = null;

export const question = "What would this filter get?";

export function refresh() {
  const text = chosen("filter").trim() ? chosen("filter") : "";
  if (live?.text === text && !live.stop.signal.aborted) return;
  leave();
  const own = (live = { text, stop: new AbortController(), frame: null, ended: false });
  trial.load({ text: text || "true" });
  if (text) setTimeout(() => listen(own), SETTLED_MS);
}

export function leave() {
  live?.stop.abort();
}

/** Read the streamed JSON lines until they end or `own.stop` is aborted. @param {NonNullable<typeof live>} own */
async function listen(own) {
  try {
    const response = await post("listen", { text: own.text }, own.stop.signal);
    if (response.ok && response.body) {
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = "", piece; !(piece = await reader.read()).done; session.redraw()) {
        const lines = (rest + piece.value).split("\n");
        rest = lines.pop() ?? "";
        for (const line of lines) own.frame = JSON.parse(line);
      }
    } else own.frame = await documentOf(response);
  } catch {
    if (!own.stop.signal.aborted) own.frame = { error: "the web process does not answer" };
  }
  own.ended = true;
  session.redraw();
}

export function view() {
  const result = trial.data;
  return html`
    <div class="card stack">
      <label>Filter
        <textarea class="code" rows="2" spellcheck="false" autocapitalize="none" .value=${chosen("filter")}
          placeholder='no2 > 40 and station starts_with "Plaza"' aria-invalid=${trial.failure?.position != null}
          @input=${(/** @type {Event} */ event) => choose({ filter: typed(event) })}></textarea>
      </label>
      ${failureView(trial)} ${result && live?.text ? meaningView(result) : nothing}
    </div>
    ${result
      ? html`<div class="columns" aria-busy=${trial.outdated}>${pastView(result)}${liveView()}</div>
          ${commandView("In a terminal", result.command, "")}`
      : nothing}`;
}

/** @param {any} result */
function meaningView({ filter, normal_form, cost }) {
  return html`<dl class="beside">
    <dt>Reads as</dt><dd><code>${filter}</code></dd>
    <dt>Normal form</dt><dd><pre>${normal_form.join("\nor ")}</pre></dd>
    <dt>Cost</dt><dd>${plural(cost.conjunctions, "conjunction")} with ${plural(cost.atoms, "comparison")} in the index</dd>
  </dl>`;
}

/** @param {any[]} publications */
const listView = (publications) =>
  html`<ol class="rows">${publications.map((one) => html`<li>${publicationView(one)}</li>`)}</ol>`;

/** @param {any} result */
function pastView({ examined, matching, newest, misfits, has_rule }) {
  return html`<section class="card stack" aria-labelledby="past">
    <h2 id="past">Recent publications</h2>
    <p class="figure" role="status">
      <b>${share(examined ? matching / examined : null)}</b>
      <span>${count(matching)} of ${count(examined)} match${has_rule ? ", before the rule" : ""}</span>
    </p>
    ${misfits.map((/** @type {string} */ misfit) => html`<p class="answer warn">${misfit}</p>`)}
    ${listView(newest)}
    <p class="muted">${outputNote()}</p>
  </section>`;
}

function listenAgain() {
  leave();
  choose({});
}

function liveView() {
  const { frame, ended, text } = live ?? {};
  const user = session.about.listens_as;
  let state = text ? "subscribing" : "type a filter to listen";
  if (frame) state = ended ? "received; the subscription is closed" : "received; listening";
  return html`<section class="card stack" aria-labelledby="live">
    <h2 id="live">Live</h2>
    <div class="controls">
      ${frame?.error
        ? html`<p class="failure">${frame.error}</p>`
        : html`<p class="figure"><b>${count(frame?.count)}</b> <span>${state}</span></p>`}
      <button ?hidden=${!text} @click=${listenAgain}>Start again</button>
    </div>
    ${listView(frame?.newest ?? [])}
    ${user ? html`<p class="muted">With the key, this is what the user ${user} may receive. Log in to see all.</p>` : nothing}
  </section>`;
}
