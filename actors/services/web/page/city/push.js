// "Notify me" in the Alarms tab. The browser keeps the choice, and registers it again at each visit.
import { addressOf, notes, request, stop, stored, STORED } from "../phone.js";
import { html } from "../vendor/lit-html.js";
import { session } from "./login.js";
import { notifiable } from "./severity.js";
import { language, say } from "./words.js";

/** @typedef {{ station?: string, circle?: { lat: number, lon: number, metres: number } }} Choice */

const RADII_KM = [2, 10, 50];
/** 500 m in degrees of latitude. The server learns no more exact position. */
const GRID = 500 / 111_195;
const RENEW_MS = 300_000;
const TAP_MS = 120_000;
const REASONS = ["denied", "position", "service", "limit", "login"];
const supported = window === top && "serviceWorker" in navigator && "PushManager" in window && "Notification" in window;
let kind = "all", note = "", pending = 0, queue = Promise.resolve();

document.head.append(Object.assign(document.createElement("link"), { rel: "manifest", href: "manifest.json", crossOrigin: "use-credentials" }));

/** @param {number} metres */
async function circleHere(metres) {
  /** @type {GeolocationPosition} */
  const { coords } = await new Promise((resolve, reject) => navigator.geolocation.getCurrentPosition(resolve, () => reject(new Error("position")), { timeout: 20_000 }));
  const lat = Math.round(coords.latitude / GRID) * GRID;
  const step = GRID / Math.cos((lat * Math.PI) / 180);
  return { lat, lon: Math.max(-180, Math.min(180, Math.round(coords.longitude / step) * step)), metres };
}

/** @param {Choice} choice @param {boolean} test */
async function register(choice, test, mayRepeat = true) {
  if (Notification.permission !== "granted") throw new Error("denied");
  const { key } = await request("GET");
  await navigator.serviceWorker.register("push-worker.js");
  const { pushManager } = await navigator.serviceWorker.ready;
  try {
    const subscription = await pushManager.subscribe({ userVisibleOnly: true, applicationServerKey: key });
    const fields = { choice: { ...choice, language }, user: session.user };
    await request("PUT", subscription, { ...fields, test });
    localStorage.setItem(STORED, JSON.stringify({ user: session.user, choice }));
    await (await notes()).put("registration", new Response(JSON.stringify({ address: addressOf(subscription), fields, lapsed: say("push.lapsed") })));
  } catch (/** @type {any} */ error) {
    // The push service has ended the subscription, or the server has a new key.
    if (!mayRepeat || (error.message !== "gone" && error.name !== "InvalidStateError")) throw error;
    await (await pushManager.getSubscription())?.unsubscribe();
    await register(choice, test, false);
  }
}

/** Register the stored choice again, with a circle around the present position if that needs no question. */
async function renew(test = false) {
  const { user, choice } = stored() ?? {};
  if (!choice || user !== session.user) return;
  if (choice.circle && (await navigator.permissions.query({ name: "geolocation" })).state === "granted") {
    choice.circle = await circleHere(choice.circle.metres).catch(() => choice.circle);
  }
  await register(choice, test);
}

/** Run an action after the earlier ones, and show its failure. @param {() => Promise<unknown>} action */
function act(action, redraw = () => {}) {
  pending += 1;
  redraw();
  queue = queue.then(async () => {
    note = await action().then(() => "", ({ message }) => say(`push.${REASONS.includes(message) ? message : "failed"}`));
    pending -= 1;
    redraw();
  });
}

/** Return whether the form offers notifications, or reports that they are on. */
export const promises = () => supported && ["alarms", "stations"].includes(notifiable() ?? "");

/** @param {import("./types").Scene} scene @param {() => void} redraw */
export function pushForm(scene, redraw) {
  const [on, offer] = [supported && stored(), notifiable()];
  if (!on && !offer) return "";
  if (!on && offer === "nothing") return html`<p class="muted">${say("push.nothing")}</p>`;
  if (!supported) return html`<p class="muted">${say("push.unsupported")}</p>`;
  if (offer === "alarms") kind = "all";
  const submit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const station = new FormData(/** @type {HTMLFormElement} */ (event.target)).get("station")?.toString();
    const asking = Notification.requestPermission(); // Safari allows this only during the tap
    act(() => asking.then(async () => register(+kind ? { circle: await circleHere(1000 * +kind) } : { station }, false)), redraw);
  };
  const select = (/** @type {Event} */ { target }) => ((kind = /** @type {HTMLSelectElement} */ (target).value), redraw());
  const byPlace = [["station", say("push.station")], ...RADII_KM.map((km) => [`${km}`, say("push.circle", { km })])];
  const kinds = [["all", say("push.all")], ...(offer === "stations" ? byPlace : [])];
  const { station, circle } = (on && on.choice) || {};
  const choice = station ?? (circle ? say("push.circle", { km: circle.metres / 1000 }) : say("push.all"));
  // Another user's registration follows that user's permission, which this page does not know.
  const isIdle = on && on.user === session.user && (offer === "nothing" || (offer === "alarms" && station !== undefined));
  return html`<form class="push" @submit=${submit}>
    ${on
      ? html`<p class=${isIdle ? "warn" : ""}>${say(isIdle ? "push.idle" : "push.on", { choice })}</p>
          ${on.user === session.user ? html`<button type="button" @click=${() => act(() => renew(true), redraw)}>${say("push.test")}</button>` : html`<p class="warn">${say(on.user ? "push.user" : "push.public", { user: on.user ?? "" })}</p>`}
          <button type="button" @click=${() => act(stop, redraw)}>${say("push.stop")}</button>`
      : html`<select aria-label=${say("push.which")} @change=${select}>${kinds.map(([value, text]) => html`<option value=${value} ?selected=${value === kind}>${text}</option>`)}</select>
          ${kind === "station" ? html`<select name="station" required aria-label=${say("push.station")}>${stationsOf(scene).map((name) => html`<option value=${name}>${name}</option>`)}</select>` : ""}
          <button>${say("push.start")}</button>`}
    <p aria-live="polite" class=${pending ? "muted" : "warn"}>${pending ? say("loading") : note}</p>
  </form>`;
}

/** @type {Set<string>} New stations are appended, so that the selected option keeps its name. */
const offered = new Set();

/** @param {import("./types").Scene} scene */
function stationsOf({ marks, picture }) {
  const others = picture?.others.map(([name]) => name) ?? [];
  for (const name of [...marks.map((mark) => mark.name), ...others].sort()) offered.add(name);
  return [...offered];
}

/** Show the target of the notification that has just opened the map, if the browser has opened another address. */
async function followTap() {
  const all = await notes(), tap = await (await all.match("tap"))?.json();
  if (!(await all.delete("tap")) || Date.now() - tap.atMs > TAP_MS || location.search === tap.search) return;
  history.replaceState(null, "", tap.search);
  dispatchEvent(new PopStateEvent("popstate"));
}

if (supported) {
  followTap().catch(() => {});
  act(renew);
  setInterval(() => document.hidden || pending || act(renew), RENEW_MS);
}
