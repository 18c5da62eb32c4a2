// Stores the visitor's choices in the URL, so that a link reproduces the view.
/** @import { About, Area, Choices } from "./types" */

/** 0 stands for single readings. */
export const MEANS_HOURS = [0, 1, 8, 24];
export const SPANS_DAYS = [1, 7, 31, 365];

/**
 * Parse the choices from the URL. Missing or invalid values get their defaults.
 * @param {About} about
 * @returns {Choices}
 */
export function readChoices({ quantities }) {
  const query = new URLSearchParams(location.search);
  return {
    quantity: (quantities.find(({ name }) => name === query.get("quantity")) ?? quantities[0]).name,
    area: parseArea(query.get("area") ?? ""),
    limit: query.get("limit"),
    hours: MEANS_HOURS.find((hours) => `${hours}` === query.get("hours")) ?? null,
    find: query.get("find"),
    station: query.get("station"),
    days: SPANS_DAYS.find((days) => days === Number(query.get("days"))) ?? 7,
    alarms: query.has("alarms"),
    sources: query.has("sources"),
    wall: query.has("wall"),
    lang: query.get("lang"),
  };
}

/**
 * Return the relative URL for these choices.
 * @param {Omit<Choices, "quantity"> & { quantity: string | null }} choices
 */
export function addressOf(choices) {
  const { days } = choices;
  const parts = Object.entries({ ...choices, days: days !== 7 && days })
    .filter(([, value]) => value !== null && value !== false)
    .map(([key, value]) => (value === true ? key : `${key}=${encodeURIComponent(String(value))}`));
  return `?${parts.join("&").replaceAll("%2C", ",")}`;
}

/**
 * An area crosses the date line if its west is greater than its east.
 * @param {string} text
 * @returns {Area | null}
 */
function parseArea(text) {
  const [south, west, north, east] = text.split(",").map(Number);
  const valid = -90 <= south && south < north && north <= 90 && Math.abs(west) <= 180 && Math.abs(east) <= 180 && west !== east;
  return valid ? [south, west, north, east] : null;
}
