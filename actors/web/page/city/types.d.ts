// Types of the live map's data. Times are Unix seconds. Only the type checker reads this file.

/** South, west, north, east, in degrees. */
export type Area = [number, number, number, number];

/** As `StationRow` in actors/web/portal/series.py. */
export type Row = [
  name: string, latitude: number | null, longitude: number | null, time: number, intervalS: number,
  value: number, mean8Hours: number | null, mean24Hours: number | null,
];

/** A limit on the mean over `hours` hours. A limit typed by the visitor has no source. */
export interface Limit { name: string; source: string | null; value: number; hours: number }
export interface Quantity { name: string; unit: string; limits: Limit[] }

export interface About {
  title: string | null;
  timezone: string;
  tiles: string | null;
  credit: string | null;
  outlines: { url: string; bbox?: number[] }[];
  quantities: Quantity[];
}

/** The state stored in the URL. `limit` is a listed limit's name, or a number for a mean over `hours`. */
export interface Choices {
  quantity: string;
  area: Area | null;
  limit: string | null;
  hours: number;
  station: string | null;
  days: number;
  alarms: boolean;
  sources: boolean;
  wall: boolean;
  lang: string | null;
}

export interface Question { quantity: string; area: Area | null }

/** As in actors/web/coverage.py. `count` includes the sources that are not listed. */
export interface Coverage { area: Area | null; count: number; sources: Area[]; gaps: Area[] }

export interface Picture {
  question: Question;
  rows: Map<string, Row>;
  others: [name: string, latitude: number | null, longitude: number | null][];
  clock: number | null;
  note: "refused" | "crowded" | null;
}

export interface Status {
  cluster: "connecting" | "connected" | "unreachable" | "refused";
  now: number;
  demo: { delivered?: number; matchers?: number } | null;
}

/** A station compared with a limit. `value` is null if the mean lacks data; `level` is also null without a limit. */
export interface Mark {
  name: string;
  place: [number, number] | null;
  time: number;
  value: number | null;
  level: number | null;
  old: boolean;
  row: Row;
}

/** The input of one render. `now` is the wall clock, or the readings' clock if they are in the `past`. */
export interface Scene {
  picture: Picture | null;
  quantity: Quantity;
  limit: Limit | null;
  marks: Mark[];
  now: number;
  past: boolean;
}

/** Changes some choices and draws the page. */
export type Choose = (changes: Partial<Choices>) => void;
