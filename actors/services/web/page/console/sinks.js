// The Sinks screen: each sink's state, backlog, last error and dead letters, with buttons to test and to resend.

import { html, nothing } from "../vendor/lit-html.js";
import { ago, capital, clock, commandView, count, failureView, period, plural, publicationView } from "./parts.js";
import { Change, Query, session } from "./session.js";

/** @type {Record<string, string>} */
const LEVELS = { running: "good", starting: "warn", retrying: "warn", disabled: "" };

const sinks = new Query("sinks");
/** @type {Map<string, {change: Change, at_s: number}>} the latest test or resend of each sink */
const changes = new Map();

export const question = "Do the sinks reach their destinations?";
export const refresh = () => sinks.load();

export function view() {
  const rows = sinks.data?.sinks;
  return html`
    ${failureView(sinks)}
    ${rows?.length === 0
      ? html`<p class="card">No sink is configured. The section <code>sinks</code> of the configuration file forwards
          readings and alarms to webhooks, chats, PostgreSQL and Kafka.</p>`
      : rows?.map(sinkView)}
    ${commandView("In a terminal", "sink list")}`;
}

/** Return whether a sink is failing. One whose destination refuses every notification keeps running. @param {any} sink */
export const isFailing = ({ state, last_failure, last_success }) =>
  state === "running" ? last_failure > (last_success ?? 0) : !["starting", "connecting", "disabled"].includes(state);

/** @param {any} sink */
export function stateView(sink) {
  const [level, text] = sink.state === "running" && isFailing(sink) ? ["warn", "last attempt failed"] : [LEVELS[sink.state], sink.state];
  return html`<span class="badge ${level ?? "bad"}">${text}</span>`;
}

/** @param {any} sink @param {number} place */
function sinkView(sink, place) {
  const { name, kind, filter, queued, lag_s, delivered, dropped, gaps, unsent, letters, error, last_failure } = sink;
  const numbers = {
    Queued: count(queued),
    ...(sink.held ? { "Muted alarms": count(sink.held) } : {}),
    "Oldest waits": lag_s >= 1 ? period(lag_s) : "–",
    Delivered: count(delivered),
    "Last delivery": sink.last_success ? ago(sink.last_success) : "–",
    "Dead letters": count(unsent),
    Dropped: gaps ? `${count(dropped)} and ${plural(gaps, "gap")}` : count(dropped),
  };
  return html`<section class="card stack" aria-labelledby="sink-${place}">
    <div class="controls">
      <div>
        <h2><bdi id="sink-${place}">${name}</bdi> ${stateView(sink)}</h2>
        ${filter ? html`<p class="muted">${capital(kind)}, for <code>${filter}</code></p>` : nothing}
      </div>
      ${session.about.may_operate
        ? html`<p class="controls">${name === "web.push" ? nothing : buttonView(name, "sink-test", "Send a test")} ${unsent ? buttonView(name, "sink-resend", `Resend ${plural(unsent, "dead letter")}`) : nothing}</p>`
        : nothing}
    </div>
    ${sink.warning ? html`<p class="answer warn">${capital(sink.warning)}</p>` : nothing}
    <div role="status" class="outcome">${outcomeView(changes.get(name))}</div>
    <dl class="numbers">${Object.entries(numbers).map(([title, value]) => html`<div><dt>${title}</dt><dd>${value}</dd></div>`)}</dl>
    ${error
      ? html`<p class=${isFailing(sink) ? "failure" : "muted"}><b>Last error${last_failure ? `, ${ago(last_failure)}` : ""}:</b> ${error}</p>`
      : nothing}
    ${unsent
      ? html`<details>
          <summary>${unsent > letters.length ? `The newest ${letters.length} dead letters` : "The dead letters"}</summary>
          <ul class="rows">${letters.map((/** @type {any} */ one) => html`<li>${publicationView(one)}<span class="muted">${capital(one.reason)}</span></li>`)}</ul>
        </details>`
      : nothing}
  </section>`;
}

/** @param {string} name the sink @param {string} request @param {string} text */
function buttonView(name, request, text) {
  function send() {
    if (changes.get(name)?.change.busy) return;
    const change = new Change(request);
    changes.set(name, { change, at_s: Date.now() / 1000 });
    change.send({ name });
  }
  // A disabled button would lose the keyboard's focus.
  return html`<button aria-disabled=${changes.get(name)?.change.busy ?? false} @click=${send}>${text}</button>`;
}

/** @param {{change: Change, at_s: number} | undefined} latest */
function outcomeView(latest) {
  if (!latest) return nothing;
  const { name, busy, failure, data } = latest.change;
  const time = html`<span class="muted">(${clock(latest.at_s)})</span>`; // an old success must not pass for the present state
  if (busy) return html`<p class="answer">Sending…</p>`;
  if (failure) return html`<p class="failure">${name === "sink-test" ? "The test" : "Resending"} has failed: ${failure.error} ${time}</p>`;
  if (name === "sink-test") return html`<p class="answer good">${capital(data.text)}. ${time}</p>`;
  return html`<p class="answer ${data.obstacles.length ? "warn" : "good"}">
    Queued ${plural(data.resent, "dead letter")} again. ${data.obstacles.map((/** @type {string} */ one) => `${one}. `)}${time}
  </p>`;
}
