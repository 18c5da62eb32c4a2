// The Payloads screen: MQTT payloads that yielded no attributes, each with the setting that would read it.

import { html, nothing } from "../vendor/lit-html.js";
import { link } from "./address.js";
import { count, failureView, plural } from "./parts.js";
import { Query } from "./session.js";

const payloads = new Query("payloads");

export const question = "Which payloads are invisible to filters?";

export function refresh() {
  payloads.load();
}

export function view() {
  return html`${failureView(payloads)} ${payloads.data ? answerView(payloads.data) : nothing}`;
}

/** @param {{unread: number, skipped_values: number, samples: any[], incomplete?: any[], missing: string[]}} answer */
function answerView({ unread, skipped_values, samples, incomplete = [], missing }) {
  return html`
    ${missing.length ? html`<p class="failure">The payloads of ${missing.join(", ")} are missing: no answer.</p>` : nothing}
    ${unread
      ? html`<p class="answer warn">
          <b>${plural(unread, "MQTT payload")} yielded no attributes.</b>
          Subscribers to their topics received them, but filters, rules and the map saw none of their values.
        </p>`
      : html`<p class="answer ${incomplete.length ? "warn" : "good"}">
          <b>${incomplete.length ? "Parts of some." : "None."}</b> Every MQTT payload has yielded attributes.
        </p>`}
    ${samples.length
      ? html`<section class="card stack">
          <h2>The latest of each topic</h2>
          <ul class="rows">${samples.map(sampleView)}</ul>
          <p class="muted">
            The first matching entry of <code>mqtt.payloads</code> applies, after a restart.
            An entry with <code>format: none</code> stops these reports for its topics.
          </p>
        </section>`
      : nothing}
    ${incomplete.length
      ? html`<section class="card stack">
          <h2>Read only in part</h2>
          <ul class="rows">${incomplete.map(incompleteView)}</ul>
        </section>`
      : nothing}
    <p class="muted">
      Single values that were skipped because they were broken, beyond a limit or an unusable position: ${count(skipped_values)}.
      Both counts start when a connection point starts.
    </p>`;
}

/** @param {any} one */
function incompleteView({ topic, count: times, problem }) {
  return html`<li>
    <span class="origin"><b><bdi>${topic}</bdi></b>, ${plural(times, "time")}</span>
    <span>The latest payload ${problem}.</span>
  </li>`;
}

/** @param {any} one */
function sampleView({ topic, client_id, count: times, bytes, sample, problem, setting }) {
  return html`<li>
    <span class="origin">
      <b><bdi>${topic}</bdi></b>
      ${client_id ? html`from <a href=${link("clients", { client: client_id })}><bdi>${client_id}</bdi></a>` : "in a will"},
      ${plural(bytes, "byte")}, ${plural(times, "time")}
    </span>
    <pre class="code">${sample}</pre>
    <span>
      The payload ${problem}.
      ${setting ? html`To read it, add this to <code>mqtt.payloads</code>: <code>- ${setting}</code>` : "No setting is known to read it."}
    </span>
  </li>`;
}
