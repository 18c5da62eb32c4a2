// What the map shows until the visitor chooses: a quantity and a kind of value that the stations have.
/** @import { Live } from "./live.js" */
/** @import { Scene } from "./types" */

/** Return whether the URL selects a quantity, or a limit for the present one. */
export const isQuantityFixed = () => ["quantity", "limit"].some((name) => new URLSearchParams(location.search).has(name));

let hasShownValues = false;

/**
 * Return a quantity with readings to replace one without any, unless the visitor or the link has chosen that one.
 * @param {Live} live
 */
export function betterQuantity({ picture, asking, status }) {
  hasShownValues ||= Boolean(picture?.rows.size); // a restarted server has none for a moment
  if (isQuantityFixed() || !picture || asking || hasShownValues) return undefined;
  return status?.measured.includes(picture.question.quantity) ? undefined : status?.measured[0];
}

/**
 * Return whether most of the reporting stations are too new for the mean that the limit applies to.
 * @param {Scene} scene
 */
export function lacksMeans({ marks }) {
  const reporting = marks.filter(({ old, state }) => !old && state === null);
  return reporting.filter(({ value }) => value === null).length > reporting.length / 2;
}
