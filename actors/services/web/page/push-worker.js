// The service worker, which shows the messages of actors/services/web/push/audience.py while the map is closed.
// It caches no files. It shows every message, even an unreadable one, because Safari otherwise ends the subscription.

/** @type {any} TypeScript cannot load the types of workers together with those of pages. */
const worker = self;

/** The notes that the worker and the page (phone.js) leave for each other. A worker has no localStorage. */
const notes = () => caches.open("kittiwake-push");
const CLOCK_ERROR_S = 300;
let showing = Promise.resolve();

/** @param {any} data */
async function show(data) {
  const message = await Promise.resolve().then(() => data.json()).catch(() => null);
  const { tag = "unknown", closes = [], active = [] } = message ?? {};
  /** @type {Notification[]} */
  const shown = await worker.registration.getNotifications().catch(() => []);
  // Messages arrive in any order. One from a server whose clock was ahead must not hide those that follow it.
  const isNewer = (/** @type {Notification} */ one) => one.data?.sent > message?.sent && one.data.sent < Date.now() / 1000 + CLOCK_ERROR_S;
  for (const one of shown) if (!isNewer(one) && (closes.includes(one.tag) || (one.data?.ended && active.includes(one.tag)))) one.close();
  const present = shown.findLast((one) => one.tag === tag);
  const newest = (present && isNewer(present) ? present.data : message) ?? {};
  const { title = "Kittiwake", body, time, ended } = newest;
  const repeated = newest === present?.data || (time && present?.data?.time === time && !present?.data.ended);
  const timestamp = time ? Math.round(1000 * time) : Date.now();
  await worker.registration.showNotification(title, { body, tag, timestamp, renotify: !ended && !repeated, data: newest });
}

/** Move the phone to a new subscription, or else ask the visitor to open the map. @param {any} event */
async function resubscribe({ oldSubscription, newSubscription }) {
  const addressOf = (/** @type {any} */ one) => one && { endpoint: one.endpoint, ...one.toJSON().keys };
  const note = await notes().then(async (all) => (await all.match("registration"))?.json()).catch(() => null);
  const former = note?.address ?? addressOf(oldSubscription);
  try {
    const { key } = await (await fetch("push")).json();
    const address = addressOf(newSubscription ?? (await worker.registration.pushManager.subscribe({ userVisibleOnly: true, applicationServerKey: key })));
    const send = async (/** @type {string} */ method, /** @type {object} */ fields) => (await fetch("push", { method, body: JSON.stringify({ address, ...fields }) })).ok;
    // If the server has already deleted the phone, it registers again, which needs its user's session.
    if (!(await send("PATCH", { former })) && !(note?.fields && (await send("PUT", note.fields)))) throw new Error("refused");
    await (await notes()).put("registration", new Response(JSON.stringify({ ...note, address })));
  } catch {
    await worker.registration.showNotification(note?.lapsed ?? "Notifications have stopped. Open the map to get alarms again.", { tag: "lapsed", data: {} });
  }
}

/** @param {Notification} notification */
function openMap(notification) {
  const { station } = notification.data;
  const search = `?alarms${station ? `&station=${encodeURIComponent(station)}` : ""}`;
  notification.close();
  // iOS opens a closed map at its start page instead, so the page also looks for this note.
  const noted = notes().then((all) => all.put("tap", new Response(JSON.stringify({ search, atMs: Date.now() }))));
  return Promise.allSettled([noted, worker.clients.openWindow(`./${search}`)]);
}

worker.addEventListener("install", () => worker.skipWaiting());
worker.addEventListener("push", (/** @type {any} */ event) => event.waitUntil((showing = showing.catch(() => {}).then(() => show(event.data)))));
worker.addEventListener("pushsubscriptionchange", (/** @type {any} */ event) => event.waitUntil(resubscribe(event)));
worker.addEventListener("notificationclick", (/** @type {any} */ event) => event.waitUntil(openMap(event.notification)));
