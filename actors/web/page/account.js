// The browser's side of the login that the map and the console share (actors/web/sessions.py).

const STORED = "kittiwake-console";

/** Return this tab's key or token for the console. */
export const storedToken = () => sessionStorage.getItem(STORED) ?? "";

export const storeToken = (/** @type {string} */ token) => sessionStorage.setItem(STORED, token);

/** End the sessions of the map and of the console. */
export async function logOut() {
  const headers = { "X-Kittiwake-Token": encodeURIComponent(storedToken()) };
  storeToken("");
  await Promise.allSettled([fetch("login", { method: "DELETE", keepalive: true }), fetch("cluster/logout", { method: "POST", headers, keepalive: true })]);
}
