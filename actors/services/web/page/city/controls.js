// The controls for quantity, limit and area.
import { html } from "../vendor/lit-html.js";
import { MEANS_HOURS } from "./choices.js";
import { parseBounds, usualHours } from "./levels.js";
import { boundsText, exact, isPollutant, nameOf, say, symbolOf } from "./words.js";
/** @import { Area, Choices, Choose, Limit, Quantity } from "./types" */

/**
 * Render a tab bar with one selected button.
 * @template T
 * @param {string} label
 * @param {[value: T, text: string, title?: string][]} options
 * @param {T} chosen
 * @param {(value: T) => void} pick
 */
export function tabs(label, options, chosen, pick) {
  return html`<div class="tabs" role="group" aria-label=${label}>
    ${options.map(
      ([value, text, title]) =>
        html`<button aria-pressed=${value === chosen} title=${title ?? ""} @click=${() => pick(value)}>${text}</button>`,
    )}
  </div>`;
}

/**
 * @param {Quantity[]} quantities
 * @param {Quantity} quantity the chosen one
 * @param {Limit | null} limit
 * @param {Choices} choices
 * @param {Choose} choose
 * @param {() => Area} visibleArea
 * @param {boolean} states whether the quantity is a state, which has no limit
 */
export function controls(quantities, quantity, limit, choices, choose, visibleArea, states) {
  return html`<section class="controls card" aria-label=${say("choices")}>
    ${tabs(
      say("pollutant"),
      quantities.map(({ name }) => [name, symbolOf(name), nameOf(name)]),
      quantity.name,
      (name) => name !== quantity.name && choose({ quantity: name, limit: null, hours: null }),
    )}
    ${states ? html`<span class="limit spacer"></span>` : limitFields(quantity, limit, choices, choose)}
    ${tabs(say("area"), [[false, say("area.everywhere")], [true, say("area.map")]], choices.area !== null, (follows) =>
      choose({ area: follows ? visibleArea() : null }),
    )}
  </section>`;
}

/**
 * Render the fields for the bounds, and the choice of a listed limit.
 * @param {Quantity} quantity
 * @param {Limit | null} limit
 * @param {Choices} choices
 * @param {Choose} choose
 */
function limitFields(quantity, limit, choices, choose) {
  const hours = limit?.hours ?? choices.hours ?? usualHours(quantity);
  const listed = [limit?.low, limit?.value].map((bound) => String(bound ?? ""));
  const [low, high] = limit && !limit.source ? ["", ...(choices.limit ?? "").split("..")].slice(-2) : listed;
  /** @type {(low: string, high: string) => string | null} */
  const joined = (low, high) => (low ? `${low}..${high}` : high || null);
  /** @param {{ target: HTMLInputElement }} event */
  const typed = ({ target }) => {
    const text = target.id === "low" ? joined(target.value, high) : joined(low, target.value);
    const removed = text === null && !quantity.limits.length;
    target.ariaInvalid = `${!removed && !parseBounds(text)}`;
    if (!target.validity.badInput && (removed || parseBounds(text))) choose({ limit: text, hours });
  };
  /** @param {{ target: HTMLInputElement }} event */
  const restore = ({ target }) => Object.assign(target, { value: target.id === "low" ? low : high, ariaInvalid: "false" });
  /** @param {{ target: HTMLSelectElement }} event */
  const selected = ({ target }) => {
    const own = MEANS_HOURS[target.selectedIndex - quantity.limits.length];
    const { low, value } = (limit && (limit.low ?? limit.value) === null ? limit.groups[0] : limit) ?? {};
    const text = joined(`${low ?? ""}`, `${value ?? ""}`);
    choose(own === undefined ? { limit: target.value, hours: null } : { limit: text, hours: own });
  };
  /** @param {number} hours */
  const period = (hours) => (hours ? `${hours} h` : say("mean.0"));
  /** @param {Limit} one */
  const bounds = (one) =>
    one.groups.length ? say("limit.groups") : `${one.low === null ? exact(one.value ?? 0) : boundsText(one)} ${quantity.unit}`;
  const known = limit?.source && [limit, ...limit.groups].some(({ name }) => name === choices.limit);
  const unknown = choices.limit && !known && !parseBounds(choices.limit);
  return html`<div class="limit">
    <label for="limit">${say("limit")}</label>
    <input id="low" type="number" step="any" aria-label=${say("limit.low")} placeholder=${say("limit.min")}
      ?hidden=${isPollutant(quantity.name) && !low} .value=${low} @input=${typed} @blur=${restore} />
    <input id="limit" type="number" step="any" placeholder=${say("limit.max")} .value=${high} @input=${typed} @blur=${restore} />
    <select aria-label=${say("limit.kind")} @change=${selected}>
      ${quantity.limits.map(
        (one) => html`<option value=${one.name} .selected=${one === limit}>${one.source} · ${period(one.hours)} · ${bounds(one)}</option>`,
      )}
      ${MEANS_HOURS.map(
        (own) => html`<option .selected=${!limit?.source && own === hours}>${say("limit.own")} · ${period(own)}</option>`,
      )}
    </select>
    ${unknown ? html`<span class="warn">${say("limit.unknown")}</span>` : ""}
  </div>`;
}
