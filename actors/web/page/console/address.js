// The screen and its choices stand in the address, as `#/why?client=lab`, so that a link shows a colleague the same.

let current = "";

/** Take over the browser's address. */
export function readAddress() {
  current = location.hash;
}

export const screenName = () => current.slice(2).split("?")[0];

const choices = () => new URLSearchParams(current.replace(/^[^?]*/, ""));

/** Return one choice of the screen; "" if it was not made. @param {string} name */
export const chosen = (name) => choices().get(name) ?? "";

/** @param {string} screen @param {Record<string, string>} values empty ones are left out */
export function link(screen, values = {}) {
  const query = String(new URLSearchParams(Object.entries(values).filter(([, value]) => value)));
  return query ? `#/${screen}?${query}` : `#/${screen}`;
}

let timer = 0;

/** Change choices of the present screen, and dispatch the event `chosen`. @param {Record<string, string>} changes */
export function choose(changes) {
  current = link(screenName(), { ...Object.fromEntries(choices()), ...changes });
  const before = location.hash;
  // Browsers limit how often the address may change, and this is called for each typed letter.
  clearTimeout(timer);
  timer = setTimeout(() => location.hash === before && history.replaceState(null, "", current), 300);
  dispatchEvent(new Event("chosen"));
}
