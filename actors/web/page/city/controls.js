// The controls for pollutant, limit and area.
import { html } from "../vendor/lit-html.js";
import { MEANS_HOURS } from "./choices.js";
import { chosenLimit } from "./levels.js";
import { exact, nameOf, say, symbolOf } from "./words.js";
/** @import { Area, Choices, Choose, Quantity } from "./types" */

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
 * @param {Choices} choices
 * @param {Choose} choose
 * @param {() => Area} visibleArea
 */
export function controls(quantities, quantity, choices, choose, visibleArea) {
  const limit = chosenLimit(quantity, choices);
  const hours = (limit ?? choices).hours;
  /** @param {{ target: HTMLInputElement }} event */
  const typed = ({ target }) => target.valueAsNumber > 0 && choose({ limit: target.value, hours });
  /** @param {{ target: HTMLSelectElement }} event */
  const selected = ({ target }) => {
    const ownHours = MEANS_HOURS[target.selectedIndex - quantity.limits.length];
    choose(ownHours ? { limit: limit && String(limit.value), hours: ownHours } : { limit: target.value, hours: 1 });
  };
  const ownText = limit && !limit.source ? choices.limit : null;
  /** @param {{ target: HTMLInputElement }} event */
  const restore = ({ target }) => (target.value = String(limit?.value ?? ""));

  return html`<section class="controls card" aria-label=${say("choices")}>
    ${tabs(
      say("pollutant"),
      quantities.map(({ name }) => [name, symbolOf(name), nameOf(name)]),
      quantity.name,
      (name) => name !== quantity.name && choose({ quantity: name, limit: null, hours: 1 }),
    )}
    <div class="limit">
      <label for="limit">${say("limit")}</label>
      <input id="limit" type="number" min="0" step="any" .value=${ownText ?? String(limit?.value ?? "")}
        @input=${typed} @blur=${restore} />
      <select aria-label=${say("limit.kind")} @change=${selected}>
        ${quantity.limits.map(
          (one) => html`<option value=${one.name} .selected=${one === limit}>
            ${one.source} · ${one.hours} h · ${exact(one.value)} ${quantity.unit}
          </option>`,
        )}
        ${MEANS_HOURS.map(
          (own) => html`<option .selected=${!limit?.source && own === hours}>${say("limit.own")} · ${own} h</option>`,
        )}
      </select>
    </div>
    ${tabs(say("area"), [[false, say("area.everywhere")], [true, say("area.map")]], choices.area !== null, (follows) =>
      choose({ area: follows ? visibleArea() : null }),
    )}
  </section>`;
}
