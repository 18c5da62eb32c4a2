// The visitor's session (actors/services/web/visitors.py). The page reloads when it changes, so no earlier data stays on screen.
import { finishLogouts, logOut, stopOthersAlarms, storedToken } from "../account.js";
import { html, nothing, render } from "../vendor/lit-html.js";
import { fetchPatiently } from "./fetching.js";
import { loadModule } from "./modules.js";
import { say } from "./words.js";

await finishLogouts();

/** @type {{ mode: "none" | "optional" | "required", user: string | null, view: string }} */
export const session = await fetchPatiently("login");

await stopOthersAlarms(session.user);
if (session.mode === "required" && session.user === null) await (await loadModule("login-form")).loginPage();

/** Reload the page if the session has ended, or has another user or permission now. */
export async function checkSession() {
  const now = await fetch("login").then((response) => (response.ok ? response.json() : session)).catch(() => session);
  if (now.view !== session.view || now.mode !== session.mode) location.reload();
}

/** @type {"map" | "form" | "logout"} */
let shown = "map";

/**
 * Replace the map by the login form while the cluster refuses the public user.
 * Returns whether the map is replaced, by that form or after a logout.
 * @param {import("./types").Status | null} status
 */
export function asksForLogin(status) {
  if (shown === "form" && status?.cluster === "connected") location.reload();
  if (shown === "map" && status?.cluster === "refused" && session.mode === "optional" && session.user === null) {
    shown = "form";
    render(nothing, document.body);
    loadModule("login-form").then(({ loginPage }) => loginPage());
  }
  return shown !== "map";
}

async function leave() {
  await logOut(() => {
    shown = "logout";
    render(
      html`<main class="login card"><section><h1>${say("login.left")}</h1><p role="status">${say("login.left-offline")}</p></section></main>`,
      document.body,
    );
  });
  location.reload();
}

/** Return the header's controls for logging in or out. */
export function account() {
  if (session.user !== null) {
    return html`${storedToken() ? html`<a href="cluster">${say("console")}</a>` : ""}
      <bdi class="user cut">${session.user}</bdi><button @click=${leave}>${say("login.out")}</button>`;
  }
  const open = () => loadModule("login-form").then(({ loginDialog }) => loginDialog());
  return session.mode === "none" ? "" : html`<button @click=${open}>${say("login.in")}</button>`;
}

// Another tab may have logged in or out.
document.addEventListener("visibilitychange", () => document.hidden || session.mode === "none" || checkSession());
