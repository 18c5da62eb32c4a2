// Finds stations by name or state, ignoring case and accents.
import { html } from "../vendor/lit-html.js";
import { say, stateText } from "./words.js";
/** @import { Choose, Mark } from "./types" */

/** @param {string} text */
const folded = (text) => text.normalize("NFD").replace(/\p{M}/gu, "").toLowerCase().trim();

/**
 * Return the marks that contain a text, in their order, except that one with exactly this name comes first.
 * @param {Mark[]} marks
 * @param {string | null} text
 */
export function matching(marks, text) {
  const wanted = folded(text ?? "");
  if (!wanted) return marks;
  const found = marks.filter(({ name, state }) => folded(`${name}\n${state === null ? "" : stateText(state)}`).includes(wanted));
  return found.sort((a, b) => +(folded(b.name) === wanted) - +(folded(a.name) === wanted));
}

/**
 * Render the search field. Enter opens the first station found.
 * @param {string | null} text
 * @param {Mark[]} found
 * @param {Choose} choose
 */
export function searchField(text, found, choose) {
  /** @param {{ target: HTMLInputElement }} event */
  const typed = ({ target }) => choose({ find: target.value || null });
  /** @param {KeyboardEvent} event */
  const pressed = (event) => {
    if (event.key !== "Enter" || !text || !found.length) return;
    event.preventDefault();
    choose({ station: found[0].name });
  };
  return html`<input type="search" class="search" aria-label=${say("search")} placeholder=${say("search")}
      .value=${text ?? ""} @input=${typed} @keydown=${pressed} />
    <p class="muted found" aria-live="polite">${text ? say("search.found", { count: found.length }) : ""}</p>`;
}
