// The live map's entry point: its state and its render function.
import { reloadIfOutdated } from "../reloading.js";
import { html, render } from "../vendor/lit-html.js";
import { addressOf, readChoices } from "./choices.js";
import { controls, tabs } from "./controls.js";
import { fetchPatiently } from "./fetching.js";
import { connection, header } from "./header.js";
import { chosenLimit, sceneOf } from "./levels.js";
import { stationList, worstStations } from "./list.js";
import { Live } from "./live.js";
import { asksForLogin } from "./login.js";
import { CityMap } from "./map.js";
import { loadModule } from "./modules.js";
import { betterQuantity, isQuantityFixed, lacksMeans } from "./opening.js";
import { alarmCounts, followAlarms, listedZones, severityOf, silences } from "./severity.js";
import { legend, sentence, summary } from "./summary.js";
import { isAir, loadWords, nameOf, say } from "./words.js";
/** @import { About, Choose, Limit, Picture, Quantity, Scene } from "./types" */

/** Minimum interval between screen reader announcements of new values. */
const SPEAK_MS = 30_000;
const REDRAW_MS = 2000;

/** @type {About} */
const about = await fetchPatiently("about");
let choices = readChoices(about);
let ready = false;
const live = new Live(choices, draw);
await loadWords(about.timezone, about.noun, isAir(about));

/** @type {Picture | null} The picture at which the visitor has paused. */
let paused = null;
/** @type {Map<Quantity, Limit | null>} Last limit per quantity, as the picture may still show the previous one. */
const limits = new Map();
/** @type {string | null} The station whose panel is on the screen. */
let openStation = choices.station;
/** The class of `main` that the page was last scrolled for. */
let shownLayout = layout();
/** The groups of limits that the server has described, or has been asked for. */
let knownGroups = groupNames();
/** The server's start and the quantities, as of the last status frame that the page has acted on. */
let announced = JSON.stringify([about.run, about.quantities.map(({ name }) => name)]);
let spoken = { text: "", subject: "", atMs: 0 };
/** @type {Partial<import("./types").Modules>} */
const screens = {};
const requested = new Set();

const mapElement = Object.assign(document.createElement("div"), { id: "map", role: "group", ariaLabel: say("map.keys") });
const map = new CityMap(mapElement, about, {
  moved: () => choose(choices.area ? { area: map.area } : {}),
  picked: (station) => choose({ station }),
  redraw: () => requestAnimationFrame(draw),
  lazy,
});

/** @type {Choose} */
function choose(changes) {
  const before = choices;
  choices = { ...choices, ...changes };
  // A wall display keeps its URL, so that a reload restores its setup. The Back button closes a station.
  if (!choices.wall && addressOf(choices) !== addressOf(before)) {
    // An empty map leaves the quantity open, for the first one that gets readings.
    const isOpen = live.status?.measured.length === 0 && !isQuantityFixed() && !changes.quantity && !changes.limit;
    const address = addressOf({ ...choices, quantity: isOpen ? null : choices.quantity });
    history[choices.station === before.station ? "replaceState" : "pushState"](null, "", address);
  }
  if (changes.area === null) map.frame(null);
  applyChoices();
}

function applyChoices() {
  live.ask(choices);
  if (live.asking) paused = null;
  if (choices.station !== null) lazy("station");
  if (choices.alarms) lazy("alarms");
  if (choices.alarms) lazy("conditions");
  if (about.push && !choices.wall) lazy("push");
  if (choices.sources) lazy("coverage");
  draw();
}

/** @type {import("./types").Lazy} */
function lazy(name) {
  if (!requested.has(name)) {
    requested.add(name);
    loadModule(name).then((module) => {
      screens[name] = module;
      draw();
    });
  }
  return screens[name];
}

function togglePause() {
  paused = paused ? null : live.picture;
  draw();
}

/** @param {string} wanted */
const quantityNamed = (wanted) => about.quantities.find(({ name }) => name === wanted) ?? about.quantities[0];

function groupNames() {
  return new Set(about.quantities.flatMap(({ limits }) => limits.flatMap(({ groups }) => groups.map(({ name }) => name))));
}

/**
 * Fetch the settings, quantities and limits again. The server describes a group only once one of the visitor's
 * stations is in it, and by default a quantity once a station has sent it.
 * Drawing waits, so that no station is shown against the wrong limit.
 * @param {string[]} groups
 */
async function loadLimits(groups) {
  ready = false;
  /** @type {About | null} */
  const now = await fetch("about", { signal: AbortSignal.timeout(5000) }).then((response) => (response.ok ? response.json() : null)).catch(() => null);
  if (now && now.run !== about.run) await adoptSettings(now);
  if (now) await adoptQuantities(now.quantities);
  knownGroups = new Set([...knownGroups, ...groupNames(), ...groups]);
  if (now === null) setTimeout(() => ([knownGroups, announced] = [groupNames(), ""]), REDRAW_MS);
  ready = true;
  applyChoices();
}

/** Take over the settings of a server that has restarted. @param {About} now */
async function adoptSettings({ quantities, ...now }) {
  // The page's security policy names the tiles, and the other two are set up only once.
  const fixed = (/** @type {Partial<About>} */ { tiles, outlines, push }) => JSON.stringify([tiles, outlines, push]);
  if (fixed(now) !== fixed(about)) location.reload();
  await reloadIfOutdated();
  Object.assign(about, now);
  await loadWords(about.timezone, about.noun, isAir(about));
}

/** @param {Quantity[]} offered */
async function adoptQuantities(offered) {
  /** @param {string | null} wanted */
  const known = (wanted) => about.quantities.find(({ name }) => name === wanted);
  const [wasAir, linked] = [isAir(about), new URLSearchParams(location.search).get("quantity")];
  const wasLinkIgnored = !known(linked);
  about.quantities.splice(0, Infinity, ...offered.map((one) => Object.assign(known(one.name) ?? {}, one)));
  choices = { ...choices, quantity: ((wasLinkIgnored && known(linked)) || quantityNamed(choices.quantity)).name };
  if (wasAir !== isAir(about)) await loadWords(about.timezone, about.noun, !wasAir);
}

function draw() {
  if (!ready || asksForLogin(live.status)) return;
  if (live.status && announced !== (announced = JSON.stringify([live.status.run, live.status.quantities]))) return void loadLimits([]);
  const better = paused || choices.wall ? undefined : betterQuantity(live);
  if (better && better === quantityNamed(better).name) {
    choices = { ...choices, quantity: better };
    return applyChoices();
  }
  const latest = paused ?? live.picture;
  const picture = about.quantities.some(({ name }) => name === latest?.question.quantity) ? latest : null;
  const groups = [...(picture?.rows.values() ?? [])].flatMap((row) => row[8]);
  if (groups.some((name) => !knownGroups.has(name))) return void loadLimits(groups);
  const quantity = quantityNamed((picture?.question ?? choices).quantity);
  const chosen = quantityNamed(choices.quantity);
  limits.set(chosen, chosenLimit(chosen, choices));
  const wallClock = live.status && live.lostSince === null ? live.status.now : Date.now() / 1000;
  const currentScene = () => sceneOf(picture, quantity, limits.get(quantity) ?? null, wallClock, silences());
  let scene = currentScene();
  if (quantity === chosen && choices.limit === null && lacksMeans(scene)) {
    limits.set(chosen, null);
    scene = currentScene();
  }
  const city = map.outline.name;
  const title = about.title ?? (city && isAir(about) ? say("title.of", { city }) : say("title"));
  document.title = `${nameOf(quantity.name)} · ${title}`;
  if (!paused) followAlarms(draw);
  map.draw(scene, choices);
  const layer = choices.sources ? screens.coverage : undefined;
  const coverage = layer && picture ? layer.followCoverage(picture.question, draw) : null;
  map.drawCoverage(coverage);
  if (listedZones() || screens.zones) lazy("zones")?.draw(map.leaflet, listedZones() ?? [], draw);
  const credits = [map.markers.crowded && say("map.crowded"), about.credit, map.outline.credit, map.showsCountries && say("map.world")];
  const credit = credits.filter(Boolean).join(" · ");
  render(
    html`${header(title, scene, live, choices, { paused: paused !== null, toggle: togglePause })}
      <main class=${layout()} data-quantity=${quantity.name} data-area=${picture?.question.area?.join() ?? ""}>
        ${choices.wall ? "" : controls(about.quantities, chosen, limits.get(chosen) ?? null, choices, choose, () => map.area, scene.states)}
        ${summary(scene, alarmCounts(() => choose({ alarms: true, station: null })))}
        <section class="map card" aria-label=${say("map")}>
          ${mapElement}
          <div class="tabs layers" ?hidden=${choices.wall || (Object.keys(about.noun).length > 0 && !choices.sources)}>
            <button aria-pressed=${choices.sources} @click=${() => choose({ sources: !choices.sources })}>${say("coverage")}</button>
          </div>
          ${live.asking && picture && live.lostSince === null ? html`<p class="asking chip">${say("asking")}</p>` : ""}
          <footer>${layer?.coverageLegend(coverage)}${legend(scene)}<p class="credit" ?hidden=${!credit}>${credit}</p></footer>
        </section>
        <section class="details card" aria-label=${say("stations")}>${details(scene)}</section>
        <p class="spoken" role="status">${speak(scene)}</p>
      </main>`,
    document.body,
  );
  const selected = scene.marks.find(({ name }) => name === choices.station);
  map.drawTrack((choices.station !== null && screens.station?.positions()) || [], selected);
  scrollToDetails();
  moveFocus();
}

/** Return the class that orders the cards on a phone. The alarms and a station's panel are on the first screen. */
function layout() {
  return choices.station !== null ? "station-first" : choices.alarms ? "alarms-first" : "";
}

/** Follow the details when a phone's layout moves them. */
function scrollToDetails() {
  if (shownLayout === (shownLayout = layout())) return;
  if (shownLayout) scrollTo(0, 0);
  else document.querySelector(".details > .tabs")?.scrollIntoView({ block: "center" });
}

/** @param {Scene} scene */
function details(scene) {
  const { wall, station, days, alarms } = choices;
  if (wall) return worstStations(scene);
  if (station !== null && screens.station) {
    const listsAlarms = alarms || severityOf([{ name: station }]);
    const ownAlarms = listsAlarms ? lazy("conditions")?.stationAlarms(station, draw) : "";
    return screens.station.stationPanel(scene, station, days, ownAlarms, choose, draw);
  }
  return html`${tabs(say("list"), [[false, say("stations")], [true, say("alarms")]], alarms, (alarms) => choose({ alarms }))}
    ${live.status?.demo?.delivered && !screens.station ? html`<p class="muted">${say("demo.hint")}</p>` : ""}
    ${alarms ? screens.push?.pushForm(scene, draw) : ""}
    ${alarms ? screens.conditions?.conditionAlarms(screens.alarms?.alarmList(scene, draw), Boolean(screens.push?.promises()), choose, draw) : stationList(scene, choices.find, choose)}`;
}

/**
 * Return the ARIA live region's text. It changes at once after a choice or a disconnection, else every SPEAK_MS.
 * @param {Scene} scene
 */
function speak(scene) {
  const lost = live.lostSince !== null;
  const subject = JSON.stringify([scene.picture?.question, scene.limit, lost, !scene.marks.length]);
  if (subject !== spoken.subject || performance.now() - spoken.atMs > SPEAK_MS) {
    const text = lost ? connection(scene, live)[1] : `${nameOf(scene.quantity.name)}: ${sentence(scene)}`;
    spoken = { text, subject, atMs: performance.now() };
  }
  return spoken.text;
}

/** Move the focus to a station's panel when it opens, and back to its list entry when it closes. */
function moveFocus() {
  if (openStation === choices.station || !screens.station) return;
  const buttons = [...document.querySelectorAll("button")].filter((button) => button.closest(".details"));
  const line = buttons.find(({ value }) => value === openStation) ?? buttons[0];
  (choices.station === null ? line : document.querySelector("h3"))?.focus();
  openStation = choices.station;
}

addEventListener("popstate", () => {
  choices = readChoices(about);
  if (choices.area) map.frame(choices.area);
  applyChoices();
});
addEventListener("keydown", ({ key }) => key === "Escape" && choose({ station: null }));
setInterval(draw, REDRAW_MS);

document.documentElement.classList.toggle("wall", choices.wall);
mapElement.inert = choices.wall;
if (choices.wall) import("./wall.js").then(({ rotate }) => rotate(about.quantities, choices, live, choose));
ready = true;
applyChoices();
map.frame(choices.area);
