// Compares stations with the chosen limit. A limit defined for a mean is compared only with that mean.
/** @import { Area, Choices, Limit, Mark, Picture, Quantity, Row, Scene } from "./types" */

/** Where levels 1, 2 and 3 begin, as multiples of the limit. A value exactly at a step is in the level below. */
export const STEPS = [0.5, 1, 2];
const DAY_S = 86_400;
/** A reading is stale after twice its station's reporting interval, but at least this many seconds. */
const OLD_S_MIN = 120;

/**
 * @param {Quantity} quantity
 * @param {Pick<Choices, "limit" | "hours">} choices
 * @returns {Limit | null}
 */
export function chosenLimit({ limits }, { limit, hours }) {
  const value = Number(limit);
  const own = value > 0 && value < Infinity ? { name: "", source: null, value, hours } : null;
  return limits.find(({ name }) => name === limit) ?? own ?? limits[0] ?? null;
}

/**
 * @param {number | null} value
 * @param {Limit | null} limit
 */
export function levelOf(value, limit) {
  return value === null || !limit ? null : STEPS.filter((step) => value > step * limit.value).length;
}

/**
 * Return a station's newest reading, or its mean of 8 or 24 hours.
 * @param {Row} row
 * @param {number} hours
 */
export function valueOver([, , , , , newest, mean8Hours, mean24Hours], hours) {
  return hours === 24 ? mean24Hours : hours === 8 ? mean8Hours : newest;
}

/** @param {Mark} mark */
export const isCurrent = ({ old, value }) => !old && value !== null;

/** @param {Mark} mark */
export const isAbove = ({ old, level }) => !old && (level ?? 0) >= 2;

/**
 * Return the CSS class that colours a mark.
 * @param {Pick<Mark, "old" | "level">} mark
 */
export const classOf = ({ old, level }) => (old ? "old" : `level-${level ?? "none"}`);

/**
 * @param {Area | null} area null is everywhere
 * @param {number | null} latitude
 * @param {number | null} longitude
 */
export function covers(area, latitude, longitude) {
  if (!area || latitude === null || longitude === null) return !area;
  const [south, west, north, east] = area;
  return south <= latitude && latitude <= north && west <= longitude && longitude <= east;
}

/**
 * Build the scene, worst station first. The server sends a larger area than requested, which is cropped here.
 * @param {Picture | null} picture
 * @param {Quantity} quantity
 * @param {Limit | null} limit
 * @param {number} wallClock
 * @returns {Scene}
 */
export function sceneOf(picture, quantity, limit, wallClock) {
  const clock = picture?.clock ?? wallClock;
  const past = wallClock - clock > DAY_S;
  const now = past ? clock : wallClock;
  /** @type {Mark[]} */
  const marks = [];
  for (const row of picture?.rows.values() ?? []) {
    const [name, latitude, longitude, time, intervalS] = row;
    if (!covers(picture?.question.area ?? null, latitude, longitude)) continue;
    const value = valueOver(row, limit?.hours ?? 1);
    // During a replay, a reading ahead of the clock is left over from an earlier run.
    const old = (past ? Math.abs(now - time) : now - time) > Math.max(2 * intervalS, OLD_S_MIN);
    const placed = latitude !== null && longitude !== null;
    marks.push({ name, place: placed ? [latitude, longitude] : null, time, value, level: levelOf(value, limit), old, row });
  }
  marks.sort((a, b) => +isCurrent(b) - +isCurrent(a) || (b.value ?? 0) - (a.value ?? 0) || (a.name < b.name ? -1 : 1));
  return { picture, quantity, limit, marks, now, past };
}
