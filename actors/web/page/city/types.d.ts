// The data of the visitors' page. Times are seconds since 1970. Only the type check reads this file.

/** South, west, north, east, in degrees. */
export type Area = [number, number, number, number];

/** As `StationRow` in actors/web/portal/series.py. */
export type Row = [
  name: string, latitude: number | null, longitude: number | null, time: number, intervalS: number,
  value: number, mean8Hours: number | null, mean24Hours: number | null,
];

/** A limit for a mean over so many hours. A visitor's own has no source. */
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

/** What the address holds. `limit` is the name of a listed limit, or a number for a mean over `hours`. */
export interface Choices {
  quantity: string;
  area: Area | null;
  limit: string | null;
  hours: number;
  station: string | null;
  days: number;
  alarms: boolean;
  wall: boolean;
  lang: string | null;
}

export interface Question { quantity: string; area: Area | null }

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

/** A station held against a limit. `value` is null without enough hours for the mean, `level` also without a limit. */
export interface Mark {
  name: string;
  place: [number, number] | null;
  time: number;
  value: number | null;
  level: number | null;
  old: boolean;
  row: Row;
}

/** Everything that one drawing of the page shows. `now` is the wall clock, or that of the readings if they are `past`. */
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
