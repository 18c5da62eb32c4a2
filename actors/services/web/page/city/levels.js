// Compares stations with the chosen limit. A limit defined for a mean is compared only with that mean.
/** @import { Area, Choices, Limit, Mark, Picture, Quantity, Row, Scene, State } from "./types" */

/** Where levels 1, 2 and 3 begin, as multiples of a proportional limit. A value exactly at a step is in the level below. */
export const STEPS = [0.5, 1, 2];
/** Where levels 1, 2 and 3 begin for a limit that is not proportional, as `excess`. */
const RANGE_STEPS = [-0.25, 0, 1];
const NAMES = new Intl.Collator(undefined, { numeric: true });
const STATE_COLOURS = 6;
/** @type {Map<string, string[]>} The texts of each quantity that have a colour, in the order of their appearance. */
const stateColours = new Map();

/**
 * Parse `HIGH`, `LOW..HIGH` or `LOW..`. Return null for anything else.
 * @param {string | null} text
 */
export function parseBounds(text) {
  const parts = (text ?? "").split("..").map((part) => (part.trim() ? Number(part) : null));
  const [low, value] = parts.length === 1 ? [null, parts[0]] : parts;
  const given = parts.filter((part) => part !== null);
  const valid = parts.length <= 2 && given.length && given.every(Number.isFinite) && (low ?? -Infinity) < (value ?? Infinity);
  return valid ? { low, value } : null;
}

/**
 * Return what a typed limit applies to unless the visitor chooses: hourly values if all listed limits are for means.
 * @param {Quantity} quantity
 */
export const usualHours = ({ limits }) => (limits[0]?.hours ? 1 : 0);

/**
 * @param {Quantity} quantity
 * @param {Pick<Choices, "limit" | "hours">} choices
 * @returns {Limit | null}
 */
export function chosenLimit(quantity, { limit, hours }) {
  const bounds = parseBounds(limit);
  const own = bounds && { name: "", source: null, ...bounds, hours: hours ?? usualHours(quantity), groups: [] };
  const named = quantity.limits.find((one) => [one, ...one.groups].some(({ name }) => name === limit));
  return named ?? own ?? quantity.limits[0] ?? null;
}

/**
 * Return a limit with the bounds of a station's group, or null if none of its bounds apply to the station.
 * @param {Limit | null} limit
 * @param {Row} row
 * @returns {Limit | null}
 */
export function limitFor(limit, row) {
  const group = limit?.groups.find(({ name }) => row[8].includes(name));
  if (limit && group) return { ...limit, ...group };
  return limit && (limit.low ?? limit.value) !== null ? limit : null;
}

/**
 * Return whether half and twice the limit make sense, as they do for the mean of a concentration.
 * @param {Limit} limit
 */
export const isProportional = ({ low, value, hours }) => hours > 0 && low === null && (value ?? 0) > 0;

/**
 * Return how far a value is beyond the nearer bound, negative within the limit.
 * The unit is a proportional limit itself, half the width of a band, or a quarter of a single bound but at least 1.
 * @param {number} value
 * @param {Limit} limit
 */
export function excess(value, limit) {
  const [low, high] = [limit.low ?? -Infinity, limit.value ?? Infinity];
  const single = Math.max(1, Math.abs(limit.low ?? high) / 4);
  return Math.max(value - high, low - value) / (isProportional(limit) ? high : high - low < Infinity ? (high - low) / 2 : single);
}

/**
 * @param {number | null} value
 * @param {Limit | null} limit
 */
export function levelOf(value, limit) {
  if (value === null || !limit) return null;
  if (isProportional(limit)) return STEPS.filter((step) => value > step * (limit.value ?? 0)).length;
  return RANGE_STEPS.filter((step) => excess(value, limit) > step).length;
}

/**
 * Return a station's newest reading, or its mean of 8 or 24 hours. A state has neither.
 * @param {Row} row
 * @param {number} hours
 */
export function valueOver([, , , , , newest, mean8Hours, mean24Hours], hours) {
  return typeof newest !== "number" ? null : hours === 24 ? mean24Hours : hours === 8 ? mean8Hours : newest;
}

/** @param {Mark} mark */
export const isCurrent = ({ old, value, state }) => !old && (value ?? state) !== null;

/** @param {Mark} mark */
export const isBeyond = ({ old, level }) => !old && (level ?? 0) >= 2;

/**
 * Return the CSS class that colours a state.
 * @param {State} state
 * @param {string} quantity
 */
export function stateClass(state, quantity) {
  if (typeof state === "boolean") return `state-${+state}`;
  const texts = stateColours.get(quantity) ?? [];
  if (texts.length < STATE_COLOURS && !texts.includes(state)) texts.push(state);
  stateColours.set(quantity, texts);
  return texts.includes(state) ? `state-${texts.indexOf(state)}` : "level-none";
}

/**
 * Return the CSS class that colours a mark.
 * @param {Pick<Mark, "old" | "level"> & Partial<Mark>} mark
 */
export const classOf = ({ old, level, state = null, quantity = "" }) =>
  old ? "old" : state === null ? `level-${level ?? "none"}` : stateClass(state, quantity);

/**
 * @param {Area | null} area null is everywhere
 * @param {number | null} latitude
 * @param {number | null} longitude
 */
export function covers(area, latitude, longitude) {
  if (!area || latitude === null || longitude === null) return !area;
  const [south, west, north, east] = area;
  const isBetween = west <= east ? west <= longitude && longitude <= east : west <= longitude || longitude <= east;
  return south <= latitude && latitude <= north && isBetween;
}

/**
 * Build the scene, worst station first. The server sends a larger area than requested, which is cropped here.
 * @param {Picture | null} picture
 * @param {Quantity} quantity
 * @param {Limit | null} limit
 * @param {number} wallClock
 * @param {Map<string, number>} silences when each station's `silent` alarm started
 * @returns {Scene}
 */
export function sceneOf(picture, quantity, limit, wallClock, silences) {
  const past = picture?.replay ?? false;
  const now = past ? (picture?.clock ?? wallClock) : wallClock;
  /** @type {Mark[]} */
  const marks = [];
  for (const row of picture?.rows.values() ?? []) {
    const [name, latitude, longitude, time, staleAfterS, newest] = row;
    if (!covers(picture?.question.area ?? null, latitude, longitude)) continue;
    const value = valueOver(row, limit?.hours ?? 1);
    // During a replay, a reading ahead of the clock is left over from an earlier run.
    const isStale = (past ? Math.abs(now - time) : now - time) > staleAfterS;
    const old = isStale || time <= (silences.get(name) ?? -Infinity);
    const placed = latitude !== null && longitude !== null;
    const [own, state] = [limitFor(limit, row), typeof newest === "number" ? null : newest];
    const level = levelOf(value, own);
    /** @type {Mark["place"]} */
    const place = placed ? [latitude, longitude] : null;
    const located = row[9] ?? time;
    const lost = placed && Math.min(time, now) - located > staleAfterS;
    marks.push({ name, customer: row[10], quantity: quantity.name, place, located, lost, time, value, state, limit: own, level, old, row });
  }
  /** @type {Map<State | null, number>} */
  const counts = new Map();
  for (const { state } of marks) counts.set(state, (counts.get(state) ?? 0) + 1);
  // Of states, the rarest is the most notable. Stations to which no limit applies follow those with one.
  /** @param {Mark} mark */
  const rank = ({ value, state, limit }) =>
    state !== null ? -(counts.get(state) ?? 0) : limit && value !== null ? excess(value, limit) : (value ?? 0);
  marks.sort(
    (a, b) =>
      +isCurrent(b) - +isCurrent(a) || +!a.limit - +!b.limit || (b.level ?? 0) - (a.level ?? 0) || rank(b) - rank(a) ||
      (a.state === b.state ? 0 : NAMES.compare(`${a.state}`, `${b.state}`)) || NAMES.compare(a.name, b.name),
  );
  const states = marks.length > 0 && !counts.has(null);
  return { picture, quantity, limit: states ? null : limit, marks, states, now, past };
}
