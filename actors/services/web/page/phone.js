// This browser's registration for alarms (actors/services/web/push/routes.py), which a logout on either page ends.

const FOLDER = new URL(".", location.href).href;
export const STORED = `kittiwake-push ${FOLDER}`;

/** @returns {{ user: string | null, choice: any } | null} */
export const stored = () => JSON.parse(localStorage.getItem(STORED) ?? "null");

/** The notes that the page and push-worker.js leave for each other. */
export const notes = async () => caches.open("kittiwake-push");

export const addressOf = (/** @type {PushSubscription} */ one) => ({ endpoint: one.endpoint, ...one.toJSON().keys });

/**
 * Make a request to `/push`. Throws an error whose message is the code of the refusal.
 * @param {string} method
 * @param {PushSubscription} [subscription]
 * @param {object} [fields]
 */
export async function request(method, subscription, fields) {
  const body = subscription && JSON.stringify({ address: addressOf(subscription), ...fields });
  const response = await fetch("push", { method, body, keepalive: true, signal: AbortSignal.timeout(30_000) });
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.code);
  return answer;
}

/** End the alarms. Either step suffices, because the server deletes a phone that its push service no longer knows. */
export async function stop() {
  const registration = await navigator.serviceWorker?.getRegistration(FOLDER);
  const subscription = registration?.scope === FOLDER && (await registration.pushManager.getSubscription());
  if (subscription) await Promise.any([request("DELETE", subscription), subscription.unsubscribe()]);
  localStorage.removeItem(STORED);
  if (registration) await (await notes()).delete("registration");
}
