// A modal form that sends one change. It is drawn apart from the screen, so that updates do not disturb the typing.

import { html, render } from "../vendor/lit-html.js";
import { report } from "./outcome.js";
import { failureView } from "./parts.js";
import { Change } from "./session.js";

/**
 * Open a form. Once the server has made the change, the form closes and the outcome is reported.
 * @param {object} form
 * @param {string} form.title
 * @param {unknown} form.fields
 * @param {string} form.action the text of the submit button
 * @param {string} form.route
 * @param {(values: Record<string, any>) => object} form.request makes the request from the fields' values
 * @param {(answer: any, values: Record<string, any>) => string} form.outcome describes what the server has done
 * @param {(answer: any) => boolean} [form.isPartial] returns whether that is less than the user has confirmed
 * @param {(answer: any) => void} [form.done]
 */
export function openDialog({ title, fields, action, route, request, outcome, isPartial, done }) {
  const dialog = Object.assign(document.createElement("dialog"), { className: "card", ariaLabel: title });
  const change = new Change(route);
  async function submit(/** @type {SubmitEvent} */ event) {
    event.preventDefault();
    if (change.busy) return;
    const values = Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target)));
    const sent = change.send(request(values));
    draw();
    if (!(await sent)) return show(); // also if the user has closed the form meanwhile
    dialog.close();
    done?.(change.data);
    report(outcome(change.data, values), isPartial?.(change.data) ? "warn" : "good");
  }
  const draw = () => render(html`<form class="stack" @submit=${submit}>
    <h2>${title}</h2>
    ${fields} ${failureView(change)}
    <div class="controls">
      <button class="primary" aria-disabled=${change.busy}>${action}</button>
      <button type="button" @click=${() => dialog.close()}>Cancel</button>
    </div>
  </form>`, dialog);
  function show() {
    draw();
    if (dialog.open) return;
    document.body.prepend(dialog);
    dialog.showModal();
  }
  dialog.onclose = () => dialog.remove();
  show();
}

export const noteField = html`<label>Note (optional) <input name="note" maxlength="500" autocomplete="off"></label>`;
