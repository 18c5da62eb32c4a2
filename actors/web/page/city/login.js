// The visitor's session (actors/web/visitors.py). The page reloads when it changes, so no earlier data stays on screen.
import { logOut, stopOthersAlarms, storedToken } from "../account.js";
import { html } from "../vendor/lit-html.js";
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
