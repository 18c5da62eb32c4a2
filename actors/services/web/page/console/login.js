// The login form, shown until the server accepts a key or a login.

import { finishLogouts, stopOthersAlarms } from "../account.js";
import { html, nothing } from "../vendor/lit-html.js";
import { capital, withCode } from "./parts.js";
import { ask, session, setToken } from "./session.js";

let tried = false;

/** @param {SubmitEvent} event */
function fieldsOf(event) {
  event.preventDefault();
  tried = true;
  return Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target)));
}

/** @param {() => void} proceed called when there is a new key or token to try */
export function loginView(proceed) {
  if (!session.denied) return html`<h1>Connecting…</h1>`;
  const { error, users } = session.denied;

  async function logIn(/** @type {SubmitEvent} */ event) {
    const fields = fieldsOf(event);
    await finishLogouts(); // sent later, they would end this login
    const answer = await ask("../cluster-login", fields);
    if (answer.token) setToken(answer.token);
    else session.denied = { users, error: answer.error };
    proceed();
    // With a token as the password, only the server knows the user's name.
    if (answer.token) await fetch("login").then(async (response) => stopOthersAlarms((await response.json()).user)).catch(() => {});
  }

  function useKey(/** @type {SubmitEvent} */ event) {
    setToken(String(fieldsOf(event).key).trim().replace(/^.*#/, "")); // also accept the whole link
    proceed();
  }

  return html`<section class="card stack login">
    <h1>Console</h1>
    ${tried || session.token ? html`<p class="failure" role="alert">${withCode(capital(error))}.</p>` : nothing}
    ${users
      ? html`<form class="stack" method="post" @submit=${logIn}>
          <label>User <input name="user" autocomplete="username" autocapitalize="none" required></label>
          <label>Password <input name="password" type="password" autocomplete="current-password" required></label>
          <button class="primary">Log in</button>
        </form>`
      : nothing}
    <form class="stack" method="post" @submit=${useKey}>
      <p class="muted">
        ${users ? "An operator can also open" : "Open"} the link that <code>kittiwake up</code> has printed in a terminal, or enter the key that
        <code>kittiwake web --print-key</code> prints.
      </p>
      <label>Key <input name="key" type="password" autocomplete="off" required></label>
      <button class=${users ? "" : "primary"}>Open with the key</button>
    </form>
  </section>`;
}
