// Reports the result of the user's last action, below the screen, because above it the report would move the rows.

import { html, nothing } from "../vendor/lit-html.js";
import { session } from "./session.js";

/** A success is shown this long, so that it cannot pass for the present state. A warning stays until the user moves on. */
const SUCCESS_MS = 10_000;

/** @type {{text: string, level: "good" | "warn", address: string} | null} */
let outcome = null;
let timer = 0;

/** An action that opens another screen must do so first. @param {string} text @param {"good" | "warn"} level */
export function report(text, level = "good") {
  outcome = { text, level, address: location.hash };
  clearTimeout(timer);
  if (level === "good") timer = setTimeout(dismiss, SUCCESS_MS);
  session.redraw();
}

function dismiss() {
  outcome = null;
  session.redraw();
}

addEventListener("hashchange", () => outcome && outcome.address !== location.hash && dismiss());

/** The live region is always there, because screen readers announce only changes in an existing one. */
export const outcomeView = () => html`<div class="reported" aria-live="polite">${outcome
  ? html`<p class="answer ${outcome.level}"><bdi>${outcome.text}</bdi> <button @click=${dismiss}>Dismiss</button></p>`
  : nothing}</div>`;
