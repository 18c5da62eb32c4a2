// The login form, as a dialog over the public map or as a page of its own. A successful login reloads the page.
import { finishLogouts, storeToken } from "../account.js";
import { html, render } from "../vendor/lit-html.js";
import { loadWords, say } from "./words.js";

/** Show nothing but the form. The returned promise never settles. */
export async function loginPage() {
  await loadWords("UTC");
  document.title = say("login.in");
  showForm(document.body.appendChild(Object.assign(document.createElement("main"), { className: "login card" })), null);
  return new Promise(() => {});
}

export function loginDialog() {
  const dialog = Object.assign(document.createElement("dialog"), { className: "login card", ariaLabel: say("login.in") });
  dialog.onclose = () => dialog.remove();
  document.body.prepend(dialog);
  dialog.showModal();
  showForm(dialog, () => dialog.close());
}

/**
 * @param {HTMLElement} container
 * @param {(() => void) | null} cancel
 */
function showForm(container, cancel) {
  let failure = "";
  let busy = false;

  /** @param {SubmitEvent} event */
  async function submit(event) {
    event.preventDefault();
    if (busy) return;
    const body = JSON.stringify({ ...Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target))), console: true });
    [failure, busy] = ["", true];
    draw();
    failure = await logIn(body);
    if (!failure) return location.reload();
    busy = false;
    draw();
  }

  const draw = () => render(
    html`<form method="post" @submit=${submit}>
      <h1>${say("login.in")}</h1>
      <label>${say("login.user")}
        <input name="user" autocomplete="username" autocapitalize="none" spellcheck="false" maxlength="256" required />
      </label>
      <label>${say("login.password")}
        <input name="password" type="password" autocomplete="current-password" required />
      </label>
      <p class="bad" role="alert">${failure}</p>
      <button class="primary" aria-disabled=${busy}>${say("login.in")}</button>
      ${cancel ? html`<button type="button" @click=${cancel}>${say("login.cancel")}</button>` : ""}
    </form>`,
    container,
  );
  draw();
  container.querySelector("input")?.focus();
}

/**
 * Send the credentials. Returns the reason for a failure, or "".
 * @param {string} body
 */
async function logIn(body) {
  await finishLogouts(); // sent later, they would end this login
  try {
    const response = await fetch("login", { method: "POST", body, headers: { "Content-Type": "application/json" } });
    const { error, code, token } = await response.json();
    if (!response.ok) return code === "wrong" ? say("login.wrong") : say("login.failed", { reason: error });
    if ((await (await fetch("login")).json()).user === null) return say("login.no-cookie");
    storeToken(token);
    return "";
  } catch {
    return say("unavailable");
  }
}
