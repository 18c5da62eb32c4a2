// Downloads the single readings behind a chart. The server reads them in short steps, and the browser sorts them.

import { html, nothing } from "../vendor/lit-html.js";
import { count, plural, saveCsv } from "./parts.js";
import { ask, session } from "./session.js";

/** A spreadsheet has little more than this many rows. */
const READINGS_MAX = 1_000_000;
const CHARACTERS_MAX = 250_000_000;

/** @type {{rows: [number, string][]} | null} the download that is running */
let running = null;
let failure = "";

addEventListener("hashchange", () => ([running, failure] = [null, ""]));

/** @param {{device: string}} request */
async function download(request) {
  /** @type {NonNullable<typeof running>} */
  const own = { rows: [] };
  [running, failure] = [own, ""];
  let answer, characters = 0;
  do {
    session.redraw();
    answer = await ask("device-readings", { ...request, cursor: answer?.cursor });
    if (running !== own) return;
    for (const row of answer.rows ?? []) {
      own.rows.push(row);
      characters += row[1].length;
    }
    const isLarge = own.rows.length > READINGS_MAX || characters > CHARACTERS_MAX;
    failure = answer.error ?? (isLarge ? `the file would exceed ${count(READINGS_MAX)} readings or ${CHARACTERS_MAX / 1e6} MB; choose a shorter period` : "");
  } while (answer.cursor && !failure);
  if (!failure) saveCsv(`readings ${request.device}`, answer.header + own.rows.sort(([a], [b]) => a - b).map(([, line]) => line).join(""));
  running = null;
  session.redraw();
}

/** @param {{device: string, names: string[]}} request that of the chart */
export const readingsButton = (request) => html`
  <button type="button" ?disabled=${!running && !request.names.length} @click=${() => (running ? (running = null) : download(request))}>
    ${running ? `Cancel (${plural(running.rows.length, "reading")} so far)` : "Download all readings"}
  </button>
  ${failure ? html`<p class="failure" role="alert">Nothing was downloaded: ${failure}.</p>` : nothing}`;
