// Types of the live map's data. Times are Unix seconds. Only the type checker reads this file.

/** South, west, north, east, in degrees. */
export type Area = [number, number, number, number];

export type Place = [latitude: number, longitude: number];
export type State = boolean | string;
export type Change = [time: number, state: State];

/** As `StationRow` in actors/services/web/portal/series.py. */
export type Row = [
  name: string, latitude: number | null, longitude: number | null, time: number, staleAfterS: number,
  value: number | State, mean8Hours: number | null, mean24Hours: number | null, groups: string[], located: number | null,
  customer: string,
];

/** A lower bound, an upper bound (`value`), or both. */
export interface Bounds { name: string; low: number | null; value: number | null }
/**
 * A limit on the mean over `hours` hours, or on single readings if that is 0. Its own bounds apply to the stations
 * outside its groups. A limit typed by the visitor has no source.
 */
export interface Limit extends Bounds { source: string | null; hours: number; groups: Bounds[] }
export interface Quantity { name: string; unit: string; limits: Limit[] }

export interface About {
  /** Identifies the start of the server that has these settings. */
  run: string;
  title: string | null;
  noun: Record<string, [singular: string, plural: string]>;
  timezone: string;
  tiles: string | null;
  credit: string | null;
  push?: true;
  outlines: { url: string; bbox?: number[] }[];
  quantities: Quantity[];
}

/** The state stored in the URL. `limit` is a listed limit's name, or `HIGH`, `LOW..HIGH` or `LOW..` for `hours`. */
export interface Choices {
  quantity: string;
  area: Area | null;
  limit: string | null;
  hours: number | null;
  find: string | null;
  station: string | null;
  days: number;
  alarms: boolean;
  sources: boolean;
  wall: boolean;
  lang: string | null;
}

export interface Question { quantity: string; area: Area | null }

/** As in actors/services/web/coverage.py. `count` includes the sources that are not listed. */
export interface Coverage { area: Area | null; count: number; sources: Area[]; gaps: Area[] }

export interface Picture {
  question: Question;
  rows: Map<string, Row>;
  others: [name: string, latitude: number | null, longitude: number | null][];
  clock: number | null;
  replay: boolean;
  note: "refused" | "crowded" | null;
}

export interface Status {
  cluster: "connecting" | "connected" | "unreachable" | "refused";
  /** Whether the broker is overloaded or blocked. */
  late: boolean;
  now: number;
  run: string;
  quantities: string[];
  /** The quantities of which any station has a reading. */
  measured: string[];
  demo: { delivered?: number; matchers?: number } | null;
}

/** A station compared with a limit. `value` is null if the mean lacks data; `level` is also null without a limit. */
export interface Mark {
  name: string;
  /** Empty unless the visitor is logged in, and sees several customers. */
  customer: string;
  quantity: string;
  place: Place | null;
  /** The time of `place`, which may come from another reading. */
  located: number;
  /** Whether the station still sends this quantity, but no positions. */
  lost: boolean;
  time: number;
  value: number | null;
  state: State | null;
  /** The limit with the bounds of this station's group. */
  limit: Limit | null;
  level: number | null;
  old: boolean;
  row: Row;
}

/** The input of one render. `now` is the wall clock, or the clock of a replay of the `past`. */
export interface Scene {
  picture: Picture | null;
  quantity: Quantity;
  limit: Limit | null;
  marks: Mark[];
  /** Whether the stations report only states, and no numbers. */
  states: boolean;
  now: number;
  past: boolean;
}

/** Changes some choices and draws the page. */
export type Choose = (changes: Partial<Choices>) => void;

/** The modules that are loaded at first use, which keeps the first view small. */
export interface Modules {
  alarms: typeof import("./alarms.js");
  clusters: typeof import("./clusters.js");
  conditions: typeof import("./conditions.js");
  coverage: typeof import("./coverage.js");
  push: typeof import("./push.js");
  station: typeof import("./station.js");
  world: typeof import("./world.js");
  zones: typeof import("./zones.js");
}
/** Returns a module if it has arrived. Otherwise requests it, and draws the page again when it arrives. */
export type Lazy = <Name extends keyof Modules>(name: Name) => Modules[Name] | undefined;
