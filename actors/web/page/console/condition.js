// The form in which a condition is created, changed or removed. It shows the rule's text, and tries it on the past.

import { html, nothing } from "../vendor/lit-html.js";
import { chosen, link, screenName } from "./address.js";
import { failureView, typed } from "./parts.js";
import { EMPTY, formOf, textOf } from "./rule-form.js";
import { Change, Query, session } from "./session.js";
import { timelineView } from "./timeline.js";

/** A trial reads the whole period, so it starts only after the form has been unchanged for this long. */
const SETTLED_MS = 700;
/** A field of type `number` reports an unfinished "-" as empty, and the next redraw would erase it. */
const NUMBER = String.raw` *-?\d+(\.\d+)?([eE][\-+]?\d+)? *`;
const KINDS = { ">": "a value is too high", "<": "a value is too low", silent: "a device is silent", text: "a rule that I write applies" };
const PERIODS = { 3600: "hour", 86400: "day", 604800: "week", 2592000: "30 days" };

/** @param {string} address @param {any} stored the condition that is changed @param {typeof EMPTY} form */
const newDraft = (address, stored, form) => ({
  address,
  stored,
  form,
  period: "604800",
  confirming: false,
  copied: "",
  check: new Query("condition-check"),
  trial: new Query("condition-trial"),
  saving: new Change("condition-save"),
  removing: new Change("condition-remove"),
});
/** @typedef {ReturnType<typeof newDraft>} Draft */

/** @type {Draft | null} */
let draft = null;
let timer = 0;
let outcome = "";

const openAddress = () => `${screenName()}/${chosen("new")}/${chosen("condition")}`;

/** Open the form that the address names, unless it is open. @param {any} listed the answer to `conditions` */
export function refresh({ conditions, prefix, per }) {
  const address = openAddress();
  const stored = conditions.find((/** @type {any} */ one) => one.name === chosen("condition"));
  if (draft?.address === address && (draft.stored || !stored)) return;
  const form = stored ? { ...formOf(stored.text, stored.of), name: stored.name } : { ...EMPTY, name: prefix, per };
  draft = newDraft(address, stored, form);
  outcome = "";
  if (stored) evaluate(draft);
  session.redraw();
}

export function close() {
  clearTimeout(timer);
  draft = null;
}

export const dropOutcome = () => void (outcome = "");

export const outcomeView = () => (outcome ? html`<p class="answer good" role="status">${outcome}</p>` : nothing);

/** @param {Draft} own */
function request({ form }) {
  const of = form.kind === "text" ? form.of.split(/[\s,]+/).filter(Boolean) : [];
  return { name: form.name.trim(), text: textOf(form), of };
}

/** Validate the rule, and run it on the past. @param {Draft} own */
async function evaluate(own) {
  const asked = request(own);
  if (!asked.text) return;
  own.check.load({ ...asked, name: asked.name || "NAME" });
  const tried = { ...asked, name: "trial", period_s: Number(own.period) };
  if (own.trial.busy || own.trial.failure || JSON.stringify(tried) !== JSON.stringify(own.trial.answered)) own.trial.load(tried);
  session.redraw();
}

/** @param {Draft} own @param {keyof typeof EMPTY} name @param {string} value */
function edit(own, name, value) {
  if (name === "kind" && value === "text") own.form.text = textOf(own.form) || own.form.text;
  own.form[name] = value;
  own.saving.failure = null;
  clearTimeout(timer);
  timer = setTimeout(() => evaluate(own), SETTLED_MS);
  session.redraw();
}

/** @param {Change} change @param {any} body @param {string} done */
async function submit(change, body, done) {
  const address = openAddress();
  if (!(await change.send(body))) return session.redraw();
  outcome = `The condition ${body.name} is ${done}.`;
  if (address === openAddress()) location.hash = link("alarms"); // else the user has moved on meanwhile
}

export function view() {
  const own = draft;
  if (own?.address !== openAddress()) return html`<p class="muted" aria-busy="true">Loading the condition.</p>`;
  const back = html`<p><a href=${link("alarms")}>All alarms and conditions</a></p>`;
  if (chosen("condition") && !own.stored) return html`${back}<p class="failure">You have no condition of this name.</p>`;
  return html`${back}<div class="columns narrow-first">${formView(own)}${trialView(own)}</div>`;
}

/** @param {Draft} own */
function formView(own) {
  const { form, stored, check, saving } = own;
  const text = textOf(form);
  const changed = (/** @type {keyof typeof EMPTY} */ name) => (/** @type {Event} */ event) => edit(own, name, typed(event));
  /** @param {keyof typeof EMPTY} name @param {string} label @param {string} example @param {boolean} required */
  const field = (name, label, example, required = true) => html`<label>${label}
    <input .value=${form[name]} placeholder=${example} ?required=${required} ?readonly=${name === "name" && Boolean(stored)}
      pattern=${name === "threshold" ? NUMBER : nothing} title=${name === "threshold" ? "A number, such as -18 or 7.5" : nothing}
      spellcheck="false" autocapitalize="none" @input=${changed(name)}>
  </label>`;
  function save(/** @type {Event} */ event) {
    event.preventDefault();
    if (stored?.kind !== "configured") submit(saving, { ...request(own), replace: Boolean(stored) }, "saved and running");
  }
  const measured = html`${field("attribute", "Attribute", "temp")}${field("threshold", "Threshold", "8")}
    ${field("lasting", "For at least (optional)", "10m", false)}`;
  return html`<form class="card stack" aria-labelledby="form" @submit=${save}>
    <h2 id="form">${stored ? html`Condition <bdi>${stored.name}</bdi>` : "New condition"}</h2>
    ${field("name", "Name", "warm")}
    <label>Raise an alarm when <select @change=${changed("kind")}>${options(KINDS, form.kind)}</select></label>
    ${form.kind === "text"
      ? html`<label>Rule
            <textarea class="code" rows="4" required spellcheck="false" autocapitalize="none" .value=${form.text}
              placeholder="temp is number then when mean(temp, 1h) > 8 per truck" @input=${changed("text")}></textarea>
          </label>
          ${field("of", "On the results of these conditions (optional)", "", false)}`
      : html`<div class="pairs">
            ${form.kind === "silent" ? field("silence", "Silent for", "15m") : measured}
            ${field("per", "Separately for each", "customer, truck")}
          </div>
          ${field("only", "Only for readings where (optional)", 'kind == "freezer"', false)}
          <dl><dt>Rule</dt><dd class="rule-text">${text ? html`<code>${text}</code>` : "Fill in the fields above."}</dd></dl>`}
    ${failureView(saving.failure || !text ? saving : check)}
    ${text ? check.data?.hints.map((/** @type {string} */ hint) => html`<p class="answer warn">${hint}</p>`) : nothing}
    ${stored?.kind === "configured"
      ? html`<p class="answer">This condition is from the configuration file. To change it, copy the YAML into that file,
          and run <code>kittiwake reload</code>.</p>`
      : buttonsView(own)}
    ${text && check.data ? yamlView(own, check.data.yaml) : nothing}
  </form>`;
}

/** @param {Record<string, string>} labels @param {string} selected */
const options = (labels, selected) =>
  Object.entries(labels).map(([value, label]) => html`<option value=${value} .selected=${value === selected}>${label}</option>`);

/** @param {Draft} own */
function buttonsView(own) {
  const { stored, saving, removing, confirming } = own;
  const isOthers = stored?.user && stored.user !== session.about.user;
  function toggle() {
    own.confirming = !confirming;
    session.redraw();
  }
  return html`
    ${stored ? html`<p class="muted">Changing or removing a condition ends its active alarms.</p>` : nothing}
    ${isOthers
      ? html`<p class="answer warn">This condition belongs to <bdi>${stored.user}</bdi>. If you change it, it becomes yours,
          and runs on all readings that you may receive.</p>`
      : nothing}
    <div class="controls">
      <button class="primary">${saving.busy ? "Saving" : "Save"}</button>
      <button type="button" ?hidden=${!stored} @click=${toggle}>${confirming ? "Keep it" : "Remove"}</button>
      <button type="button" class="bad" ?hidden=${!confirming} @click=${() => submit(removing, { name: stored.name }, "removed")}>
        Remove for good
      </button>
    </div>
    ${failureView(removing)}`;
}

/** @param {Draft} own @param {string} yaml */
function yamlView(own, yaml) {
  if (!session.about.operator && own.stored?.kind !== "configured") return nothing;
  async function copy(/** @type {Event} */ event) {
    const shown = /** @type {Element} */ (/** @type {Element} */ (event.target).previousElementSibling);
    getSelection()?.selectAllChildren(shown); // there is no clipboard without TLS, except on loopback
    await navigator.clipboard?.writeText(yaml).then(() => (own.copied = yaml), () => {});
    session.redraw();
  }
  return html`<details class="yaml" ?open=${own.stored?.kind === "configured"}>
    <summary>YAML for the configuration file</summary>
    <pre class="rule-text">${yaml}</pre>
    <button type="button" aria-live="polite" @click=${copy}>${own.copied === yaml ? "Copied" : "Copy YAML"}</button>
  </details>`;
}

/** @param {Draft} own */
function trialView(own) {
  const { trial, check } = own;
  const text = textOf(own.form);
  const isValid = text && !(check.failure && trial.failure?.error === check.failure.error);
  function choosePeriod(/** @type {Event} */ event) {
    own.period = typed(event);
    evaluate(own);
  }
  function again() {
    trial.answered = null;
    evaluate(own);
  }
  let result = html`<p class="muted">Once the rule is complete, it runs here on the stored readings. Nothing is sent or saved.</p>`;
  if (isValid && trial.failure && !trial.busy) result = html`<p class="answer warn">No trial: ${trial.failure.error}</p>`;
  else if (isValid && trial.data) result = timelineView(trial.data);
  return html`<section class="card stack" aria-labelledby="trial">
    <h2 id="trial">When would it have fired?</h2>
    <div class="controls">
      <label>Try it on the last <select @change=${choosePeriod}>${options(PERIODS, own.period)}</select></label>
      <button ?hidden=${!text} @click=${again}>${trial.busy ? "Running" : "Run again"}</button>
    </div>
    <div class="stack" aria-busy=${Boolean(text) && (trial.busy || trial.answered?.text !== text)}>${result}</div>
  </section>`;
}
