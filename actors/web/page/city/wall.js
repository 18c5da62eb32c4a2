// A wall display goes through the pollutants by itself.
/** @import { Live } from "./live.js" */
/** @import { Choices, Choose, Quantity } from "./types" */

const SHOWN_S = 30;
/** A pollutant that no station measures is passed over after this time. */
const EMPTY_S = 2;

/**
 * Choose the next pollutant from time to time, for ever. The limit in the address stays with its own pollutant.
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
