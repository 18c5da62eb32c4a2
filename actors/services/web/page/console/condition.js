// The form in which a condition is created, changed or removed. It shows the rule's text, and tries it on the past.

import { html, nothing } from "../vendor/lit-html.js";
import { chosen, link, screenName } from "./address.js";
import { muteRows } from "./mutes.js";
import { report } from "./outcome.js";
import { clock, failureView, severityView, typed } from "./parts.js";
import { EMPTY, formOf, hintOf, textOf } from "./rule-form.js";
import { Change, NO_ANSWER, Query, session } from "./session.js";
import { timelineView } from "./timeline.js";
import { zonesView } from "./zones.js";

/** A trial reads the whole period, so it starts only after the form has been unchanged for this long. */
const SETTLED_MS = 700;
const SEVERITIES = { info: "info", warning: "warning", critical: "critical" };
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
  progress: new Query("condition-trial-progress"),
  saving: new Change("condition-save"),
  removing: new Change("condition-remove"),
});
/** @typedef {ReturnType<typeof newDraft>} Draft */

/** @type {Draft | null} */
let draft = null;
export const conditions = new Query("conditions");
const attributes = new Query("device-attributes");
let timer = 0;

const openAddress = () => `${screenName()}/${chosen("new")}/${chosen("condition")}`;

/** @param {any} condition @returns {typeof EMPTY} */
const fieldsOf = ({ name, text, of, severity }) => ({ ...formOf(text, of), name, severity: severity || EMPTY.severity });

/** Open the form that the address names, unless it is open. @param {any} answer the answer to `conditions` */
export function refresh({ conditions: listed, prefix, per, warm }) {
  const address = openAddress();
  const stored = listed.find((/** @type {any} */ one) => one.name === chosen("condition"));
  if (draft?.trial.busy) draft.progress.load();
  if (draft && [draft.check, draft.trial].some(({ busy, failure }) => !busy && failure?.error === NO_ANSWER)) evaluate(draft);
  if (draft?.address === address && (draft.stored || !stored)) return;
  const form = stored ? fieldsOf(stored) : { ...EMPTY, name: prefix, per, warm };
  draft = newDraft(address, stored, form);
  attributes.load();
  if (stored) evaluate(draft);
  session.redraw();
}

export function close() {
  clearTimeout(timer);
  draft = null;
}

/** @param {Draft} own */
function request({ form, stored }) {
  const of = form.kind === "text" ? form.of.split(/[\s,]+/).filter(Boolean) : [];
  const staysUnset = stored && !stored.severity && form.severity === EMPTY.severity;
  const severity = staysUnset ? undefined : form.severity;
  return { name: form.name.trim(), text: textOf(form), of, severity, place: stored?.place };
}

/** Validate the rule, and run it on the past. @param {Draft} own */
async function evaluate(own) {
  const asked = request(own);
  if (!asked.text) return;
  own.check.load({ ...asked, name: asked.name || "NAME" });
  const tried = { name: "trial", text: asked.text, of: asked.of, period_s: Number(own.period) };
  own.progress.data = null;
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
  if (!(await change.send(body)) || change.data.changed) return session.redraw();
  // The list must not contradict the outcome. A running request may have been answered before the change.
  if (conditions.busy) await conditions.load();
  await conditions.load();
  if (address === openAddress()) location.hash = link("alarms", { show: "conditions" }); // else the user has moved on meanwhile
  const { warning } = change.data;
  report(`The condition ${body.name} is ${done}.${warning ? ` However, ${warning}.` : ""}`, warning ? "warn" : "good");
}

export function view() {
  const own = draft;
  if (own?.address !== openAddress()) return html`<p class="muted" aria-busy="true">Loading the condition.</p>`;
  const back = html`<p><a href=${link("alarms", { show: "conditions" })}>All conditions</a></p>`;
  if (chosen("condition") && !own.stored) return html`${back}<p class="failure">You have no condition of this name.</p>`;
  const drawing = zonesView(conditions.data?.zones.filter((/** @type {string[]} */ [name]) => name === own.stored?.name) ?? []);
  return html`${back}<div class="columns narrow-first">${formView(own)}${trialView(own)}</div>${drawing}`;
}

/** @param {Draft} own */
function formView(own) {
  const { form, stored, check, saving } = own;
  const text = textOf(form);
  const changed = (/** @type {keyof typeof EMPTY} */ name) => (/** @type {Event} */ event) => edit(own, name, typed(event));
  /** @param {keyof typeof EMPTY} name @param {string} label @param {string} example @param {boolean} required */
  const field = (name, label, example, required = true) => html`<div>
    <label>${label}
      <input .value=${form[name]} placeholder=${example} ?required=${required} ?readonly=${name === "name" && Boolean(stored)}
        list=${name === "attribute" || name === "per" ? "attributes" : nothing} aria-invalid=${Boolean(hintOf(form, name))}
        aria-describedby="hint-${name}" spellcheck="false" autocapitalize="none" @input=${changed(name)}>
    </label>
    <p class="muted bad" id="hint-${name}">${hintOf(form, name)}</p>
  </div>`;
  function save(/** @type {Event} */ event) {
    event.preventDefault();
    const invalid = document.querySelector("[aria-invalid=true]");
    if (invalid instanceof HTMLElement) return invalid.focus();
    if (stored?.kind !== "configured") submit(saving, { ...request(own), replace: Boolean(stored), revision: stored?.revision }, "saved and running");
  }
  const measured = html`${field("attribute", "Attribute", "temp")}${field("threshold", "Threshold", "8")}
    ${field("lasting", "For at least (optional)", "10m", false)}`;
  const silent = html`${field("silence", "Silent for", "15m")}${field("warm", "Also devices seen in the last (optional)", "1d", false)}`;
  return html`<form class="card stack" aria-labelledby="form" @submit=${save}>
    <h2 id="form">${stored ? html`Condition <bdi>${stored.name}</bdi>` : "New condition"}</h2>
    <datalist id="attributes">${attributes.data?.names.map((/** @type {string} */ name) => html`<option value=${name}></option>`)}</datalist>
    <div class="pairs">
      ${field("name", "Name", "warm")}
      <label>Severity <select @change=${changed("severity")}>${options(SEVERITIES, form.severity)}</select></label>
    </div>
    <label>Raise an alarm when <select @change=${changed("kind")}>${options(KINDS, form.kind)}</select></label>
    ${form.kind === "text"
      ? html`<label>Rule
            <textarea class="code" rows="4" required spellcheck="false" autocapitalize="none" .value=${form.text}
              placeholder="temp is number then when mean(temp, 1h) > 8 per truck" @input=${changed("text")}></textarea>
          </label>
          ${field("of", "On the results of these conditions (optional)", "", false)}`
      : html`<div class="pairs">
            ${form.kind === "silent" ? silent : measured}
            ${field("per", "Separately for each", "customer, truck")}
          </div>
          ${field("only", "Only for readings where (optional)", 'kind == "freezer"', false)}
          <dl><dt>Rule</dt><dd class="rule-text">${text ? html`<code>${text}</code>` : "Fill in the fields above."}</dd></dl>`}
    ${failureView(saving.failure || !text ? saving : check)}
    ${text ? check.data?.hints.map((/** @type {string} */ hint) => html`<p class="answer warn">${hint}</p>`) : nothing}
    ${stored ? mutesView(stored.name) : nothing}
    ${text && check.data ? recipientsView(check.data) : nothing} ${saving.data?.changed ? conflictView(own, saving.data.changed) : nothing}
    ${stored?.kind === "configured"
      ? html`<p class="answer">This condition is from the configuration file. To change it, copy the YAML into that file,
          and run <code>kittiwake reload</code>.</p>`
      : buttonsView(own)}
    ${text && check.data ? yamlView(own, check.data.yaml) : nothing}
  </form>`;
}

/** Show a condition's mutes as they are now, and not as they were when the form was opened. @param {string} name */
function mutesView(name) {
  const { conditions: listed = [], may_acknowledge } = conditions.data ?? {};
  const { muted_until_s, mutes = [] } = listed.find((/** @type {any} */ one) => one.name === name) ?? {};
  return html`
    ${muted_until_s ? html`<p class="answer warn">This condition is muted until ${clock(muted_until_s)}. Sinks that notify people hold its alarms back.</p>` : nothing}
    ${muteRows({ mutes, may_acknowledge })}`;
}

/** Show which sinks will get the alarm. Only operators learn their names. @param {{sinks: any[], has_sink: boolean | null}} check */
function recipientsView({ sinks, has_sink }) {
  const remedy = session.about.operator ? "Add a sink for it to the configuration file." : "The broker's operator can add one.";
  if (has_sink === null) return nothing; // the cluster does not answer
  if (!has_sink) return html`<p class="answer warn">No sink will get this alarm. ${remedy}</p>`;
  if (!sinks.length) return html`<p class="muted">A sink forwards the alarms of this condition.</p>`;
  return html`<dl><dt>Sent to</dt>${sinks.map(({ name, kind, state, certain }) => html`<dd>
    <b><bdi>${name}</bdi></b> (${kind})${certain ? "" : ", if the alarm matches its filter"}
    ${state === "running" ? nothing : html`<span class="badge warn">${state}</span>`}
  </dd>`)}</dl>`;
}

/** Show what somebody else has saved since the form was opened. @param {Draft} own @param {any} present */
function conflictView(own, present) {
  const [before, now] = [fieldsOf(own.stored), fieldsOf(present)];
  const edits = Object.entries(own.form).filter(([name, value]) => value !== before[/** @type {keyof typeof EMPTY} */ (name)]);
  const canMerge = before.kind !== "text" && before.kind === now.kind && before.kind === own.form.kind;
  function proceed() {
    draft = newDraft(own.address, present, { ...now, ...Object.fromEntries(canMerge ? edits : []) });
    evaluate(draft);
  }
  const versionView = (/** @type {any} */ { severity, text, of }) =>
    html`<dd>${severityView(severity)} <code>${text}</code> ${of.length ? `on the results of ${of.join(", ")}` : ""}</dd>`;
  return html`<div class="failure stack" role="alert">
    <p><b>Not saved.</b> The condition has changed since you opened it.</p>
    <dl><dt>Before</dt>${versionView(own.stored)}<dt>Now</dt>${versionView(present)}</dl>
    <button type="button" @click=${proceed}>${canMerge ? "Apply my edits to" : "Start again from"} the new version</button>
  </div>`;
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
    ${stored ? html`<p class="muted">A new threshold, duration or filter keeps the alarms whose cause still holds.
      Changing what identifies a device, or removing the condition, ends its alarms. Removing it ends its mutes too.</p>` : nothing}
    ${isOthers
      ? html`<p class="answer warn">This condition belongs to <bdi>${stored.user}</bdi>. If you change it, it
          runs on all readings that you may receive.</p>`
      : nothing}
    <div class="controls">
      <button class="primary">${saving.busy ? "Saving" : "Save"}</button>
      <button type="button" ?hidden=${!stored} @click=${toggle}>${confirming ? "Keep it" : "Remove"}</button>
      <button type="button" class="bad" ?hidden=${!confirming} @click=${() => submit(removing, { name: stored.name, revision: stored.revision }, "removed")}>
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
    <progress aria-label="Progress of the trial" ?hidden=${!trial.busy} value=${own.progress.data?.share ?? 0}></progress>
    <div class="stack" aria-busy=${Boolean(text) && (trial.busy || trial.answered?.text !== text)}>${result}</div>
  </section>`;
}
