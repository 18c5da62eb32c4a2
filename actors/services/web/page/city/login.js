// The visitor's session (actors/services/web/visitors.py). The page reloads when it changes, so no earlier data stays on screen.
import { logOut, stopOthersAlarms, storedToken } from "../account.js";
import { html, nothing, render } from "../vendor/lit-html.js";
import { fetchPatiently } from "./fetching.js";
import { say } from "./words.js";

/** @type {{ mode: "none" | "optional" | "required", user: string | null, view: string }} */
export const session = await fetchPatiently("login");

await stopOthersAlarms(session.user);
if (session.mode === "required" && session.user === null) await (await import("./login-form.js")).loginPage();

/** Reload the page if the session has ended, or has another user or permission now. */
export async function checkSession() {
  const now = await fetch("login").then((response) => (response.ok ? response.json() : session)).catch(() => session);
  if (now.view !== session.view || now.mode !== session.mode) location.reload();
}

let isFormShown = false;

/**
 * Replace the map by the login form while the cluster refuses the public user, and return whether it is replaced.
 * @param {import("./types").Status | null} status
 */
export function asksForLogin(status) {
  if (isFormShown && status?.cluster === "connected") location.reload();
  if (!isFormShown && status?.cluster === "refused" && session.mode === "optional" && session.user === null) {
    isFormShown = true;
    render(nothing, document.body);
    import("./login-form.js").then(({ loginPage }) => loginPage());
  }
  return isFormShown;
}

/** Return the header's controls for logging in or out. */
export function account() {
  if (session.user !== null) {
    return html`${storedToken() ? html`<a href="cluster">${say("console")}</a>` : ""}
      <bdi class="user cut">${session.user}</bdi><button @click=${() => logOut().then(checkSession)}>${say("login.out")}</button>`;
  }
  const open = () => import("./login-form.js").then(({ loginDialog }) => loginDialog());
  return session.mode === "none" ? "" : html`<button @click=${open}>${say("login.in")}</button>`;
}

// Another tab may have logged in or out.
document.addEventListener("visibilitychange", () => document.hidden || session.mode === "none" || checkSession());
