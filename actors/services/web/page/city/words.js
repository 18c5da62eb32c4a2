// Localisation: translated texts, and number and time formats.
import { fetchPatiently } from "./fetching.js";

export const LANGUAGES = new Map([["en", "English"], ["es", "Español"]]);
/** The map offers all stations with a position under this name, as if it were a quantity with an empty state. */
export const POSITION = "position()";
const SYMBOLS = new Map(
  Object.entries({ no2: "NO₂", o3: "O₃", so2: "SO₂", co: "CO", no: "NO", pm10: "PM10", pm25: "PM2.5" }),
);
/** @type {["day" | "hour" | "minute" | "second", number][]} */
const TIME_UNITS = [["day", 86_400], ["hour", 3600], ["minute", 60], ["second", 1]];

const wishes = [new URLSearchParams(location.search).get("lang") ?? "", ...navigator.languages];
export const language = wishes.map((wish) => wish.split("-")[0]).find((wish) => LANGUAGES.has(wish)) ?? "en";
const locale = navigator.languages.find((wish) => new RegExp(`^${language}-[A-Z]{2}$`).test(wish)) ?? language;

const NUMBER = new Intl.NumberFormat(locale, { maximumFractionDigits: 6 });
const HUGE_NUMBER = new Intl.NumberFormat(locale, { notation: "scientific", maximumFractionDigits: 1 });
const AGE = new Intl.RelativeTimeFormat(locale);
/** @satisfies {Record<string, Intl.DateTimeFormatOptions>} */
const TIME_FORMS = {
  time: { hour: "2-digit", minute: "2-digit" },
  day: { day: "numeric", month: "short" },
  month: { month: "short" },
  short: { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" },
  zoned: { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", timeZoneName: "short" },
  second: { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second: "2-digit" },
  full: { day: "numeric", month: "short", year: "numeric", hour: "2-digit", minute: "2-digit", timeZoneName: "short" },
};

/** @type {Record<string, string>} */
let words = {};
/** @type {Record<string, string>} The words for a station, which every text may use as placeholders. */
let nouns = {};
/** @type {Record<string, Intl.DateTimeFormat>} */
let timeFormats = {};
export let timeZone = "UTC";

/**
 * Load the translations for the visitor's language.
 * @param {string} zone the time zone for formatting times
 * @param {import("./types").About["noun"]} [noun] the configured words for a station, by language
 * @param {boolean} [ofAir] whether the default word is "station" rather than "device"
 */
export async function loadWords(zone, noun = {}, ofAir = false) {
  [timeZone, timeFormats] = [zone, {}];
  document.documentElement.lang = language;
  words = await fetchPatiently(new URL(`../words/${language}.json`, import.meta.url));
  const usual = ofAir ? "noun" : "device";
  const [station, stations] = noun[language] ?? Object.values(noun)[0] ?? [words[`${usual}.1`], words[usual]];
  nouns = { station, stations, Stations: stations.replace(/^./u, (first) => first.toLocaleUpperCase(locale)) };
}

/**
 * Return a text with its {placeholders} filled. Where `count` is 0 or 1, the text `KEY.0` or `KEY.1` is preferred.
 * @param {string} key
 * @param {Record<string, string | number>} [values]
 */
export function say(key, values = {}) {
  return (words[`${key}.${values.count}`] ?? words[key]).replace(/\{(\w+)\}/g, (_, name) => {
    const value = values[name] ?? nouns[name];
    return typeof value === "number" ? NUMBER.format(value) : value;
  });
}

/** @param {string} quantity */
export const symbolOf = (quantity) => SYMBOLS.get(quantity) ?? (quantity === POSITION ? nameOf(quantity) : quantity);

/** @param {string} quantity */
export const isPollutant = (quantity) => SYMBOLS.has(quantity);

/**
 * Return whether the map shows a network of air-quality stations rather than a fleet.
 * @param {import("./types").About} about
 */
export const isAir = ({ noun, quantities }) => !Object.keys(noun).length && quantities.some(({ name }) => isPollutant(name));

/** @param {import("./types").State} state */
export const stateText = (state) => (typeof state === "string" ? state || "–" : say(state ? "state.true" : "state.false"));

/** @param {string} quantity */
export const nameOf = (quantity) => words[`quantity.${quantity}`] ?? quantity;

/** @param {number} value */
export const exact = (value) => (Math.abs(value) < 1e7 ? NUMBER : HUGE_NUMBER).format(value);

/**
 * Round a value to a few digits, keeping enough to show which side of the limit it is on.
 * Pollutants are whole numbers from 10 on, and other quantities from 100 on.
 * @param {number | null} value
 * @param {string} quantity
 * @param {import("./types").Bounds | null} [limit]
 */
export function rounded(value, quantity, limit) {
  if (value === null) return "–";
  const size = Math.abs(value);
  /** @param {number} one */
  const side = (one) => +(one > (limit?.value ?? Infinity)) - +(one < (limit?.low ?? -Infinity));
  let digits = size >= (isPollutant(quantity) ? 10 : 100) ? 0 : size >= 1 ? 1 : size >= 0.1 ? 2 : 3;
  while (digits < 6 && side(Number(value.toFixed(digits))) !== side(value)) digits += 1;
  return exact(Number(value.toFixed(digits)) || 0);
}

/**
 * Return a station's value or state as text.
 * @param {import("./types").Mark} mark
 */
export const markText = ({ value, state, limit, quantity }) =>
  quantity === POSITION ? "•" : state === null ? rounded(value, quantity, limit) : stateText(state);

/**
 * Return "2 to 8", "≤ -18" or "≥ 2".
 * @param {import("./types").Bounds} bounds
 */
export function boundsText({ low, value }) {
  if (low === null) return value === null ? "" : `≤\u00a0${exact(value)}`;
  return value === null ? `≥\u00a0${exact(low)}` : say("limit.band", { low: exact(low), high: exact(value) });
}

/**
 * @param {number} time seconds since 1970
 * @param {keyof typeof TIME_FORMS} form
 */
export function timeText(time, form) {
  timeFormats[form] ??= new Intl.DateTimeFormat(locale, { ...TIME_FORMS[form], timeZone });
  return timeFormats[form].format(1000 * time).replace(/GMT(\+0)?$/, "UTC"); // as in the console
}

/**
 * Return "3 hours ago".
 * @param {number} seconds
 */
export function ageText(seconds) {
  const [unit, size] = unitFor(seconds);
  return AGE.format(-Math.round(seconds / size), unit);
}

/**
 * Return "1 hour".
 * @param {number} seconds
 */
export function durationText(seconds) {
  const [unit, size] = unitFor(seconds);
  return Math.round(seconds / size).toLocaleString(locale, { style: "unit", unit, unitDisplay: "long" });
}

/**
 * Return "3 hrs 28 mins".
 * @param {number} seconds
 */
export function exactDurationText(seconds) {
  let rest = Math.round(seconds);
  const first = TIME_UNITS.findIndex(([, size]) => rest >= size);
  const parts = (first < 0 ? TIME_UNITS.slice(-1) : TIME_UNITS.slice(first, first + 2)).map(([unit, size], place) => {
    const count = Math.floor(rest / size);
    rest %= size;
    return count || !place ? count.toLocaleString(locale, { style: "unit", unit }) : "";
  });
  return parts.join(" ").trim();
}

/** @param {number} seconds */
function unitFor(seconds) {
  return TIME_UNITS.find(([, size]) => Math.abs(seconds) >= 0.8 * size) ?? TIME_UNITS[3];
}
