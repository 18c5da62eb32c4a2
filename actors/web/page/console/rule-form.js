// Converts between the fields of the condition form and a rule's text.

/** `kind` is ">", "<", "silent", or "text" for a rule that the other fields cannot express. */
export const EMPTY = { name: "", kind: ">", attribute: "", threshold: "", lasting: "", silence: "", per: "", only: "", text: "", of: "" };

/** Put an attribute's name in backticks, if it needs them and has none. @param {string} name */
const quoted = (name) => (/^([\p{L}_][\p{L}\p{N}_.]*|`.*`)$/u.test(name) ? name : `\`${name.replaceAll("`", "``")}\``);

/** Return the rule's text, or "" while a field is missing. @param {typeof EMPTY} form */
export function textOf(form) {
  const [kind, threshold] = [form.kind, form.threshold.trim()];
  const [attribute, lasting, silence, per, only] = [form.attribute, form.lasting, form.silence, form.per, form.only].map((one) => one.trim());
  if (kind === "text") return form.text.trim() && form.text;
  if (kind === "silent") return silence && per && `${only || "true"} then silent ${silence} per ${per}`;
  if (!attribute || !threshold || !per) return "";
  const name = quoted(attribute);
  const narrowed = only && ` and ${/\bor\b/i.test(only) ? `(${only})` : only}`;
  return `${name} is number${narrowed} then when ${name} ${kind} ${threshold}${lasting && ` lasting ${lasting}`} per ${per}`;
}

const MEASURED =
  /^(?<attribute>\S+) is number(?: and (?<only>.+))? then when \S+ (?<kind>[<>]) (?<threshold>-?[\d.]+)(?: lasting (?<lasting>\w+))? per (?<per>\S+(?:, \S+)*)$/;
const SILENT = /^(?:true|(?<only>.+)) then (?<kind>silent) (?<silence>\w+) per (?<per>\S+(?:, \S+)*)$/;

/** Return the fields that give exactly this text. @param {string} text @param {string[]} of */
export function formOf(text, of) {
  const found = Object.entries((MEASURED.exec(text) ?? SILENT.exec(text))?.groups ?? {}).filter(([, value]) => value);
  const form = { ...EMPTY, ...Object.fromEntries(found) };
  const unwrapped = { ...form, only: form.only.replace(/^\((.*)\)$/, "$1") }; // `textOf` puts an `or` in parentheses
  return [form, unwrapped].find((one) => !of.length && textOf(one) === text) ?? { ...EMPTY, kind: "text", text, of: of.join(", ") };
}
