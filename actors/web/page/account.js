// The browser's side of the login that the map and the console share (actors/web/sessions.py).
import { stop } from "./phone.js";

const STORED = "kittiwake-console";

/** Return this tab's key or token for the console. */
export const storedToken = () => sessionStorage.getItem(STORED) ?? "";

export const storeToken = (/** @type {string} */ token) => sessionStorage.setItem(STORED, token);

/** End the sessions of the map and of the console, and the alarms on this phone. */
export async function logOut() {
  const headers = { "X-Kittiwake-Token": encodeURIComponent(storedToken()) };
  storeToken("");
  // This comes first, because the page reloads as soon as its session ends.
  await Promise.race([stop().catch(() => {}), new Promise((resolve) => setTimeout(resolve, 3000))]);
  await Promise.allSettled([fetch("login", { method: "DELETE", keepalive: true }), fetch("cluster/logout", { method: "POST", headers, keepalive: true })]);
}
