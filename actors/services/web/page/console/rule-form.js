// Converts between the fields of the condition form and a rule's text.

/** `kind` is ">", "<", "silent", or "text" for a rule that the other fields cannot express. */
export const EMPTY = { name: "", severity: "warning", kind: ">", attribute: "", threshold: "", lasting: "", silence: "", warm: "", per: "", only: "", text: "", of: "" };

/** Put an attribute's name in backticks, if it needs them and has none. @param {string} name */
const quoted = (name) => (/^([\p{L}_][\p{L}\p{N}_.]*|`.*`)$/u.test(name) ? name : `\`${name.replaceAll("`", "``")}\``);

const UNITS = Object.entries({ ms: /^ms$/, s: /^s(ec(ond)?s?)?$/, m: /^m(in(ute)?s?)?$/, h: /^h((ou)?rs?)?$/, d: /^d(ays?)?$/, w: /^w(eeks?)?$/ });

/** Accept a decimal comma, except where it could separate thousands, as in 1,000. @param {string} text */
const numberOf = (text) => (/[1-9]\d*,\d{3}(?!\d)/.test(text) ? text : text.replace(",", ".")).trim();

/** Turn a duration such as "1 min" into the rule language's "1m". @param {string} text */
const durationOf = (text) =>
  numberOf(text).toLowerCase().replace(/ *([a-z]+) */g, (_, word) => UNITS.find(([, names]) => names.test(word))?.[0] ?? "?");

/** Return how to correct a field, or "" if it is empty or valid. @param {typeof EMPTY} form @param {keyof typeof EMPTY} name */
export function hintOf(form, name) {
  if (name === "threshold" && !/^(-?\d+(\.\d+)?(e[-+]?\d+)?)?$/i.test(numberOf(form[name]))) return "Write a number, such as -18, 7.5 or 1000.";
  const isDuration = ["lasting", "silence", "warm"].includes(name);
  return isDuration && !/^(\d+(\.\d+)?[a-z]+)*$/.test(durationOf(form[name])) ? "Write a number and a unit, such as 30 s, 10 min, 2 h or 1 d." : "";
}

/** Return the rule's text, or "" while a field is missing or invalid. @param {typeof EMPTY} form */
export function textOf(form) {
  const [kind, threshold, lasting, silence] = [form.kind, numberOf(form.threshold), durationOf(form.lasting), durationOf(form.silence)];
  const [attribute, per, only] = [form.attribute, form.per, form.only].map((one) => one.trim());
  if (kind === "text") return form.text.trim() && form.text;
  if (kind === "silent" ? hintOf(form, "silence") || hintOf(form, "warm") : hintOf(form, "threshold") || hintOf(form, "lasting")) return "";
  // Without `warm`, a device that is already silent would never be watched.
  const past = durationOf(form.warm) && ` warm ${durationOf(form.warm)} partial`;
  if (kind === "silent") return silence && per && `${only || "true"} then silent ${silence} per ${per}${past}`;
  if (!attribute || !threshold || !per) return "";
  const name = quoted(attribute);
  const narrowed = only && ` and ${/\bor\b/i.test(only) ? `(${only})` : only}`;
  return `${name} is number${narrowed} then when ${name} ${kind} ${threshold}${lasting && ` lasting ${lasting}`} per ${per}`;
}

const MEASURED =
  /^(?<attribute>\S+) is number(?: and (?<only>.+))? then when \S+ (?<kind>[<>]) (?<threshold>-?[\d.]+)(?: lasting (?<lasting>[\w.]+))? per (?<per>\S+(?:, \S+)*)$/;
const SILENT = /^(?:true|(?<only>.+)) then (?<kind>silent) (?<silence>[\w.]+) per (?<per>\S+(?:, \S+)*)(?: warm (?<warm>[\w.]+) partial)?$/;

/** Return the fields that give exactly this text. @param {string} text @param {string[]} of */
export function formOf(text, of) {
  const found = Object.entries((MEASURED.exec(text) ?? SILENT.exec(text))?.groups ?? {}).filter(([, value]) => value);
  const form = { ...EMPTY, ...Object.fromEntries(found) };
  const unwrapped = { ...form, only: form.only.replace(/^\((.*)\)$/, "$1") }; // `textOf` puts an `or` in parentheses
  return [form, unwrapped].find((one) => !of.length && textOf(one) === text) ?? { ...EMPTY, kind: "text", text, of: of.join(", ") };
}
