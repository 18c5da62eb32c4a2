// Cycles a wall display through the pollutants.
/** @import { Live } from "./live.js" */
/** @import { Choices, Choose, Quantity } from "./types" */

const SHOWN_S = 30;
/** A pollutant that no station measures is skipped after this many seconds. */
const EMPTY_S = 2;

/**
 * Switch to the next pollutant at intervals. The limit in the URL applies only to the first pollutant.
 * @param {Quantity[]} quantities
 * @param {Choices} first
 * @param {Live} live
 * @param {Choose} choose
 */
export function rotate(quantities, first, live, choose) {
  let index = quantities.findIndex(({ name }) => name === first.quantity);
  let shownS = 0;
  setInterval(() => {
    const unmeasured = !live.asking && !live.picture?.rows.size && live.picture?.others.length;
    if (++shownS < (unmeasured ? EMPTY_S : SHOWN_S)) return;
    shownS = 0;
    index = (index + 1) % quantities.length;
    const quantity = quantities[index].name;
    choose({ quantity, limit: quantity === first.quantity ? first.limit : null });
  }, 1000);
}
