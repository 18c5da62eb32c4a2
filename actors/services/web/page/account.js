// The browser's side of the login that the map and the console share (actors/services/web/sessions.py).
import { stop, stored } from "./phone.js";

const STORED = "kittiwake-console";

/** Return this tab's key or token for the console. */
export const storedToken = () => sessionStorage.getItem(STORED) ?? "";

export const storeToken = (/** @type {string} */ token) => sessionStorage.setItem(STORED, token);

const stopAlarms = () => Promise.race([stop().catch(() => {}), new Promise((resolve) => setTimeout(resolve, 3000))]);

/** End the alarms that another user has left in this browser. @param {string | null} user who is logged in now */
export async function stopOthersAlarms(user) {
  const owner = await Promise.resolve().then(() => stored()?.user).catch(() => null); // a frame may have no storage
  if (user && owner && owner !== user) await stopAlarms();
}

/** End the sessions of the map and of the console, and the alarms on this phone. */
export async function logOut() {
  const headers = { "X-Kittiwake-Token": encodeURIComponent(storedToken()) };
  storeToken("");
  // This comes first, because the page reloads as soon as its session ends.
  await stopAlarms();
  await Promise.allSettled([fetch("login", { method: "DELETE", keepalive: true }), fetch("cluster/logout", { method: "POST", headers, keepalive: true })]);
}
