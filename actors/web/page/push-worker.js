// The service worker, which shows the messages of actors/web/push/audience.py while the map is closed.
// It caches nothing. It shows every message, even an unreadable one, because Safari otherwise ends the subscription.

/** @type {any} TypeScript cannot load the types of workers together with those of pages. */
const worker = self;

/** @param {any} data */
async function show(data) {
  const message = await Promise.resolve().then(() => data.json()).catch(() => null);
  const { title = "Kittiwake", body, tag = "unknown", station, time, ended, closes = [] } = message ?? {};
  const shown = await worker.registration.getNotifications().catch(() => []);
  const repeated = time && shown.some((/** @type {Notification} */ one) => one.tag === tag && one.data?.time === time);
  for (const one of shown) if (closes.includes(one.tag)) one.close();
  const timestamp = time ? Math.round(1000 * time) : Date.now();
  await worker.registration.showNotification(title, { body, tag, timestamp, renotify: !ended && !repeated, data: { station, time } });
}

worker.addEventListener("install", () => worker.skipWaiting());
worker.addEventListener("push", (/** @type {any} */ event) => event.waitUntil(show(event.data)));
worker.addEventListener("notificationclick", (/** @type {any} */ event) => {
  const { station } = event.notification.data;
  event.notification.close();
  event.waitUntil(worker.clients.openWindow(`./?alarms${station ? `&station=${encodeURIComponent(station)}` : ""}`));
});
