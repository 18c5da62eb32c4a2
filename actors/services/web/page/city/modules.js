// Loads the scripts that the first view does not need.
import { untilServed } from "../reloading.js";

/** After this long, a download counts as lost in a connection that was cut silently. */
const STALLED_MS = 15_000;

/**
 * Import a script of this folder. If that fails, reload the page once the server answers, and never settle.
 * A browser remembers a failed import, also that of a dependency, until the page is reloaded. The URL keeps the view.
 * @param {string} name
 * @returns {Promise<any>}
 */
export async function loadModule(name) {
  let isLoaded = false;
  async function recover() {
    await untilServed();
    if (isLoaded || history.state?.reloadedFor === name) return; // reloading has not helped, as with a blocked script
    history.replaceState({ reloadedFor: name }, "");
    location.reload();
  }
  const timer = setTimeout(recover, STALLED_MS);
  const module = await import(`./${name}.js`).catch(reportFailure).finally(() => clearTimeout(timer));
  if (!module) return recover().then(() => new Promise(() => {}));
  isLoaded = true;
  if (history.state?.reloadedFor === name) history.replaceState(null, "");
  return module;
}

const reportFailure = (/** @type {unknown} */ error) => console.error(error);
