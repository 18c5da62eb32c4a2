// The browser's side of the login that the map and the console share (actors/services/web/sessions.py).
import { stop, stored } from "./phone.js";
import { repeatUntil } from "./reloading.js";

const STORED = "kittiwake-console";
/** Holds the ids of the logins that have ended in this browser, until the server has confirmed that. */
const LEFT = `kittiwake-logout ${new URL(".", location.href).href}`;
const LOGOUT_MS = 4000;

/** Return this tab's key or token for the console. */
export const storedToken = () => sessionStorage.getItem(STORED) ?? "";

export const storeToken = (/** @type {string} */ token) => sessionStorage.setItem(STORED, token);

const stopAlarms = () => Promise.race([stop().catch(() => {}), new Promise((resolve) => setTimeout(resolve, 3000))]);

/** End the alarms that another user has left in this browser. @param {string | null} user who is logged in now */
export async function stopOthersAlarms(user) {
  const owner = await Promise.resolve().then(() => stored()?.user).catch(() => null); // a frame may have no storage
  if (user && owner && owner !== user) await stopAlarms();
}

/** @returns {string[]} */
function unconfirmedLogouts() {
  try {
    return JSON.parse(localStorage.getItem(LEFT) ?? "[]");
  } catch {
    return []; // a frame may have no storage
  }
}

/**
 * End the sessions of the map and of the console, and the alarms on this phone. Resolves when the server has confirmed.
 * @param {() => void} waiting called if the server does not answer at once
 */
export async function logOut(waiting) {
  // Only the token's id is kept, which opens nothing. The console's key has none.
  const loginId = storedToken().match(/^\d+\.\w+(?=\.)/)?.[0] ?? "";
  localStorage.setItem(LEFT, JSON.stringify([...new Set([...unconfirmedLogouts(), loginId])]));
  storeToken("");
  // This comes first, because the page reloads as soon as its session ends.
  await stopAlarms();
  if (await sendLogouts()) return;
  waiting();
  await finishLogouts();
}

/** Wait until the server knows of all logouts in this browser. Until then, the map's cookie would still be valid. */
export const finishLogouts = () => repeatUntil(sendLogouts);

/** Send the unconfirmed logouts, and return whether none is left. */
async function sendLogouts() {
  const loginIds = unconfirmedLogouts();
  if (!loginIds.length) return true;
  const options = { keepalive: true, signal: AbortSignal.timeout(LOGOUT_MS) };
  const responses = await Promise.all([
    fetch("login", { method: "DELETE", ...options }),
    ...loginIds.map((id) => fetch("cluster/logout", { method: "POST", headers: { "X-Kittiwake-Token": id }, ...options })),
  ]).catch(() => null);
  // A proxy that serves only one of the pages refuses the other request for good.
  if (!responses?.every(({ status }) => status < 500)) return false;
  localStorage.setItem(LEFT, JSON.stringify(unconfirmedLogouts().filter((id) => !loginIds.includes(id))));
  return true;
}
