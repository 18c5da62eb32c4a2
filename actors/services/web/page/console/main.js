// The console's entry point: authentication, navigation, and the timer that refreshes the open screen.

import { finishLogouts, logOut } from "../account.js";
import { reloadIfOutdated } from "../reloading.js";
import { html, nothing, render } from "../vendor/lit-html.js";
import { link, readAddress, screenName } from "./address.js";
import * as alarms from "./alarms.js";
import * as clients from "./clients.js";
import * as cluster from "./cluster.js";
import * as devices from "./devices.js";
import * as health from "./health.js";
import { loginView } from "./login.js";
import { outcomeView } from "./outcome.js";
import { capital, clock, plural } from "./parts.js";
import * as payloads from "./payloads.js";
import { abandonQueries, Query, session, setToken } from "./session.js";
import * as sinks from "./sinks.js";
import * as size from "./size.js";
import * as trying from "./try.js";
import * as why from "./why.js";

/**
 * @typedef {object} ConsoleScreen
 * @property {string | (() => string)} question its heading
 * @property {() => unknown} view
 * @property {() => void} refresh called each second, and when a choice has changed
 * @property {() => void} [leave] called when the screen is closed, hidden or paused
 */

/** @type {Record<string, ConsoleScreen>} */
const SCREENS = { health, devices, alarms, sinks, cluster, clients, payloads, size, try: trying, why };
/** The screens for daily work. The others are grouped under the tab "More". */
const IN_FRONT = ["health", "devices", "alarms", "sinks"];
/** The screens of restricted users. The server refuses them the data of the others. */
const FOR_ALL = ["health", "devices", "alarms"];
/** @type {ConsoleScreen} */
const FORBIDDEN = {
  question: "This screen is for operators",
  view: () => html`<p class="card">It shows the whole cluster. <a href=${link("health")}>Go to the first screen</a></p>`,
  refresh() {},
};
const REFRESH_MS = 1000;
/** The server answers for the status within 5 s even if the broker hangs, so after this long the connection is dead. */
const SILENCE_MS = 7000;

const about = new Query("about");
const status = new Query("status");
const attributes = new Query("device-attributes");
let name = "health";
let paused = false;
let hasShownData = false;
let answeredS = Date.now() / 1000;
/** @type {"no" | "asked" | "unconfirmed"} Whether the user has logged out, and the server has failed to answer. */
let leaving = "no";

const isPermitted = (/** @type {string} */ one) => session.about?.operator || FOR_ALL.includes(one);
const openScreen = () => (isPermitted(name) ? SCREENS[name] : FORBIDDEN);

function navigate() {
  if (location.hash.length > 1 && !location.hash.startsWith("#/")) {
    setToken(location.hash.slice(1));
    history.replaceState(null, "", link(name)); // the key must not be copied along with a link
  }
  SCREENS[name].leave?.();
  document.querySelector("dialog")?.close();
  readAddress();
  name = Object.hasOwn(SCREENS, screenName()) ? screenName() : "health";
  resume();
  if (session.about && document.activeElement === document.body) document.querySelector("h1")?.focus();
}

function resume() {
  paused = false;
  refresh();
  session.redraw();
}

async function refresh() {
  if (leaving !== "no") return;
  // The screens still hold what they have loaded, which another user or a narrower role must not see.
  if (hasShownData && (session.denied || !session.about || (status.data && status.data.view !== session.about.view))) {
    clearInterval(timer);
    return location.reload();
  }
  if (session.denied) return;
  if (!session.about && !(await loadAbout())) return;
  if (status.data && status.data.run !== session.about.run && !about.busy) reloadIfOutdated().then(loadAbout);
  if (session.about.map_needs.length && !attributes.data?.names.length) attributes.load();
  if (!status.busy) loadStatus();
  openScreen().refresh();
}

/** Fetch the settings, at first and after a restart of the server. Returns whether the page has the current ones. */
async function loadAbout() {
  const { token } = session;
  if (about.busy) return false;
  await about.load();
  // The answer for another view is left to `refresh`, which reloads the page.
  if (about.failure || token !== session.token || (session.about && session.about.view !== about.data.view)) return false;
  session.about = about.data;
  hasShownData = true;
  session.redraw();
  return true;
}

async function loadStatus() {
  const watchdog = setTimeout(abandonQueries, SILENCE_MS);
  await status.load();
  clearTimeout(watchdog);
  if (!status.failure) answeredS = Date.now() / 1000;
}

function togglePause() {
  if (paused) return resume();
  paused = true;
  SCREENS[name].leave?.();
  session.redraw();
}

async function leave() {
  leaving = "asked";
  SCREENS[name].leave?.();
  await logOut(() => {
    leaving = "unconfirmed";
    session.redraw();
  });
  location.reload(); // the screens still hold what they have loaded
}

/** Return the colour and the text of the header's status. */
function headerStatus() {
  if (paused) return ["warn", "updates paused"];
  if (status.failure) return ["bad", `no answer since ${clock(answeredS)}`];
  if (!status.data) return ["", "connecting"];
  const { state, lost, healthy, warnings } = status.data;
  if (lost) return ["bad", `${state}, ${lost} lost`];
  if (!healthy) return ["bad", state === "serving" ? "unhealthy" : state];
  return warnings ? ["warn", plural(warnings, "warning")] : ["good", "healthy"];
}

function controls() {
  const { grafana, user, operator, map_needs } = session.about;
  const [more, names] = [Object.keys(SCREENS).filter((one) => !IN_FRONT.includes(one)), attributes.data?.names ?? []];
  const hasMap = !names.length || map_needs.some((/** @type {string} */ one) => names.includes(one));
  const [level, text] = headerStatus();
  const isExplained = !paused && !status.failure && ["warn", "bad"].includes(level);
  const tab = (/** @type {string} */ one) =>
    html`<a href=${link(one)} aria-current=${one === name ? "page" : nothing}>${capital(one)}</a>`;
  return html`
    <bdi class="muted not-on-phone">${session.about.name}</bdi>
    <p class="status ${level}" role="status">${isExplained ? html`<a href=${link("health")}>${text}</a>` : text}</p>
    <a href="./" ?hidden=${!hasMap}>Map</a>
    ${grafana ? html`<a href=${grafana}>Grafana</a>` : nothing}
    <button @click=${togglePause}>${paused ? "Resume" : "Pause"}<span class="not-on-phone"> updates</span></button>
    <button @click=${leave}>Log out <bdi class="not-on-phone">${user}</bdi></button>
    <nav aria-label="Screens">
      <div class="tabs">
        ${IN_FRONT.filter(isPermitted).map(tab)}
        ${operator ? html`<a href=${link(more[0])} aria-current=${more.includes(name)}>More</a>` : nothing}
      </div>
      ${operator ? html`<div class="tabs" ?hidden=${!more.includes(name)}>${more.map(tab)}</div>` : nothing}
    </nav>`;
}

function closedView() {
  if (leaving !== "unconfirmed") return loginView(resume);
  return html`<section class="card stack login">
    <h1>Logged out</h1>
    <p role="status">The server does not answer. The login form appears as soon as it does.</p>
  </section>`;
}

session.redraw = () => {
  const isOpen = session.about && !session.denied && leaving !== "unconfirmed";
  const { question, view } = openScreen();
  const heading = typeof question === "string" ? question : question();
  document.title = isOpen ? `${capital(name)} · ${session.about.name} · Kittiwake` : "Kittiwake console";
  const page = html`
    <header class="top">
      <img src=${new URL("../icon.svg", import.meta.url).href} alt=""><b class=${isOpen ? "not-on-phone" : ""}>Kittiwake</b>${isOpen ? controls() : nothing}
    </header>
    <main>${isOpen ? html`<h1 tabindex="-1">${heading}</h1>${view()}${outcomeView()}` : closedView()}</main>`;
  render(page, document.body);
};

addEventListener("hashchange", navigate);
addEventListener("chosen", resume);
document.addEventListener("visibilitychange", () => document.hidden && SCREENS[name].leave?.());
const timer = setInterval(() => paused || document.hidden || refresh(), REFRESH_MS);
finishLogouts();
navigate();
