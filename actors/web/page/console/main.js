// The console's entry point: authentication, navigation, and the timer that refreshes the open screen.

import { html, nothing, render } from "../vendor/lit-html.js";
import { link, readAddress, screenName } from "./address.js";
import * as alarms from "./alarms.js";
import * as clients from "./clients.js";
import * as cluster from "./cluster.js";
import * as devices from "./devices.js";
import { loginView } from "./login.js";
import { capital, clock } from "./parts.js";
import * as payloads from "./payloads.js";
import { ask, Query, session, setToken } from "./session.js";
import * as size from "./size.js";
import * as trying from "./try.js";
import * as why from "./why.js";

/**
 * @typedef {object} ConsoleScreen
 * @property {string} question its heading
 * @property {() => unknown} view
 * @property {() => void} refresh called each second, and when a choice has changed
 * @property {() => void} [leave] called when the screen is closed, hidden or paused
 */

/** @type {Record<string, ConsoleScreen>} */
const SCREENS = { cluster, devices, alarms, size, clients, payloads, try: trying, why };
const REFRESH_MS = 1000;

const status = new Query("status");
let name = "cluster";
let paused = false;
let silentSinceS = 0;

function navigate() {
  if (location.hash.length > 1 && !location.hash.startsWith("#/")) {
    setToken(location.hash.slice(1));
    history.replaceState(null, "", link(name)); // the key must not be copied along with a link
  }
  SCREENS[name].leave?.();
  readAddress();
  name = Object.hasOwn(SCREENS, screenName()) ? screenName() : "cluster";
  resume();
  if (session.about && document.activeElement === document.body) document.querySelector("h1")?.focus();
}

function resume() {
  paused = false;
  refresh();
  session.redraw();
}

async function refresh() {
  if (session.denied) return;
  if (!session.about) {
    const about = await ask("about");
    if (about.error) return session.redraw();
    session.about = about;
  }
  status.load();
  SCREENS[name].refresh();
}

function togglePause() {
  if (paused) return resume();
  paused = true;
  SCREENS[name].leave?.();
  session.redraw();
}

async function logOut() {
  await ask("logout");
  setToken("");
  location.reload(); // discards the data that the screens have loaded
}

/** Return the colour and the text of the header's status. */
function health() {
  silentSinceS = status.failure ? silentSinceS || Date.now() / 1000 : 0;
  if (paused) return ["warn", "updates paused"];
  if (status.failure) return ["bad", `no answer since ${clock(silentSinceS)}`];
  if (!status.data) return ["", "connecting"];
  const { state, lost } = status.data;
  if (lost) return ["bad", `${state}, ${lost} lost`];
  return [state === "serving" ? "good" : "warn", state];
}

function controls() {
  const { grafana, user } = session.about;
  const [level, text] = health();
  const tab = (/** @type {string} */ one) =>
    html`<a href=${link(one)} aria-current=${one === name ? "page" : nothing}>${capital(one)}</a>`;
  return html`
    <bdi class="muted">${session.about.name}</bdi>
    <nav class="tabs" aria-label="Screens">${Object.keys(SCREENS).map(tab)}</nav>
    <p class="status ${level}" role="status">${text}</p>
    <a href="./">Map</a>
    ${grafana ? html`<a href=${grafana}>Grafana</a>` : nothing}
    <button @click=${togglePause}>${paused ? "Resume" : "Pause"} updates</button>
    <button @click=${logOut}>Log out ${user}</button>`;
}

session.redraw = () => {
  const isOpen = session.about && !session.denied;
  const screen = SCREENS[name];
  document.title = isOpen ? `${capital(name)} · ${session.about.name} · Kittiwake` : "Kittiwake console";
  const page = html`
    <header class="top">
      <img src=${new URL("../icon.svg", import.meta.url).href} alt=""><b>Kittiwake</b>${isOpen ? controls() : nothing}
    </header>
    <main>${isOpen ? html`<h1 tabindex="-1">${screen.question}</h1>${screen.view()}` : loginView(resume)}</main>`;
  render(page, document.body);
};

addEventListener("hashchange", navigate);
addEventListener("chosen", resume);
document.addEventListener("visibilitychange", () => document.hidden && SCREENS[name].leave?.());
setInterval(() => paused || document.hidden || refresh(), REFRESH_MS);
navigate();
