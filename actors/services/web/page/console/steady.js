// Keeps the rows of a list in place under the pointer or the focus, where a click could otherwise hit another row.

/** A list that is held in place only grows, so it is sorted again at this length. */
const HELD_MAX = 200;
/** A pointer or a focus that has been left on the list for this long no longer aims at a row. */
const RESTING_MS = 30_000;

let activeMs = 0;
for (const type of ["pointermove", "keydown"]) addEventListener(type, () => void (activeMs = performance.now()));

/** @param {string} selector the list's element */
function isAimedAt(selector) {
  // On a touch screen, `:hover` stays on whatever was tapped last.
  const aims = matchMedia("(hover: hover)").matches ? ":is(:hover, :has(:focus-visible))" : ":has(:focus-visible)";
  return document.querySelector("dialog") || (performance.now() - activeMs < RESTING_MS && document.querySelector(selector + aims));
}

/** The rows' values stay current. A row that has left the list stays meanwhile, marked as `gone`, and new rows are appended. */
export class SteadyRows {
  /** @type {{request: string, rows: any[]}} as they were last drawn */
  #drawn = { request: "", rows: [] };

  /** @param {string} selector the list's element @param {(row: any) => string} idOf */
  constructor(selector, idOf) {
    this.selector = selector;
    this.idOf = idOf;
  }

  /** Return the rows to draw. The answer to another request is drawn as it is. @param {any[]} listed @param {unknown} answered */
  of(listed, answered) {
    const [drawn, request] = [this.#drawn, JSON.stringify(answered)];
    const held = isAimedAt(this.selector) && request === drawn.request && drawn.rows.length < HELD_MAX ? drawn.rows : [];
    const rows = [...held.map((one) => ({ ...one, gone: true })), ...listed];
    this.#drawn = { request, rows: [...new Map(rows.map((one) => [this.idOf(one), one])).values()] };
    return this.#drawn.rows;
  }
}
