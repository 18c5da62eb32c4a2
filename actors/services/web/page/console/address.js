// Stores the screen and its choices in the URL, as in `#/why?client=lab`, so that a link reproduces the view.

let current = "";

/** Load the state from the browser's URL. */
export function readAddress() {
  current = location.hash;
}

export const screenName = () => current.slice(2).split("?")[0];

const choices = () => new URLSearchParams(current.replace(/^[^?]*/, ""));

/** Return a parameter of the current screen, or "" if it is not set. @param {string} name */
export const chosen = (name) => choices().get(name) ?? "";

/** @param {string} screen @param {Record<string, string>} values empty ones are left out */
export function link(screen, values = {}) {
  const query = String(new URLSearchParams(Object.entries(values).filter(([, value]) => value)));
  return query ? `#/${screen}?${query}` : `#/${screen}`;
}

let timer = 0;

/** Update the current screen's parameters, and dispatch `chosen`. @param {Record<string, string>} changes */
export function choose(changes) {
  current = link(screenName(), { ...Object.fromEntries(choices()), ...changes });
  const before = location.hash;
  // Debounce, because browsers rate-limit URL changes and this runs on every keystroke.
  clearTimeout(timer);
  timer = setTimeout(() => location.hash === before && history.replaceState(null, "", current), 300);
  dispatchEvent(new Event("chosen"));
}
