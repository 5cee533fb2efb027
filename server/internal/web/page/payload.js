// Shows keys and values as JSON, text or hex. The API has each either as text, or as bytes in a member that ends in _base64.
// If the server has decoded the bytes with a schema, the JSON text is in a further member that ends in _decoded.

import { button, copyButton, el, quiet, save } from "./dom.js";
import { bytes } from "./format.js";
import { indent } from "./json.js";
import { schemaLink } from "./subjects.js";

// maxColouredLength is the longest JSON that gets syntax highlighting, which needs one element per token.
const maxColouredLength = 200e3;
// maxFormattedBytes limits the JSON that is formatted before the user asks for it.
const maxFormattedBytes = 2 << 20;

// previewLength is the most characters of a key or value in a table cell, and leadLength those before a match of the search.
const previewLength = 300;
const leadLength = 24;
// maxMarks limits the marked matches in one text.
const maxMarks = 200;

const hexPairs = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));
const hex = (data, separator = " ") => Array.from(data, (byte) => hexPairs[byte]).join(separator);

function decode(base64) {
  const binary = atob(base64);
  return new Uint8Array(binary.length).map((_, i) => binary.charCodeAt(i));
}

// rawBytes returns a key or value that is not null, as it is stored.
function rawBytes(owner, member) {
  const base64 = owner[member + "_base64"];
  return base64 === undefined ? new TextEncoder().encode(owner[member]) : decode(base64);
}

// lowerASCII changes the case as the server's search does. Unlike toLowerCase, it keeps the length of the text.
const lowerASCII = (text) => text.replace(/[A-Z]+/g, (letters) => letters.toLowerCase());

/**
 * matchesOf yields the matches of a search in a text, also those that are written with JSON's escapes.
 * @param {string | null | undefined} text
 * @param {string | undefined} search
 * @returns {Generator<RegExpExecArray>}
 */
function* matchesOf(text, search) {
  if (!text || !search) return;
  const digits = (unit) => unit.charCodeAt(0).toString(16).padStart(4, "0");
  const literal = (characters) => characters.replace(/[^]/g, (unit) => "\\u" + digits(unit));
  // The only spellings of a backslash are escapes, because a choice between one and two would take exponential time.
  const spellings = (unit) => [JSON.stringify(unit).slice(1, -1), "\\u" + digits(unit), ...(unit === "/" ? ["\\/"] : [])];
  const escaped = lowerASCII(search).replace(/[^]/g, (unit) => `(?:${[...new Set(spellings(unit))].map(literal).join("|")})`);
  yield* lowerASCII(text).matchAll(new RegExp(`${literal(lowerASCII(search))}|${escaped}`, "g"));
}

export const contains = (text, search) => !matchesOf(text, search).next().done;

// marked returns a text in which the matches of a search are marked.
export function marked(text, search) {
  if (!search) return text;
  const matches = [...matchesOf(text, search).take(maxMarks)];
  let position = 0;
  const take = (length) => text.slice(position, (position += length));
  return [matches.map((match) => [take(match.index - position), el("mark", {}, take(match[0].length))]), text.slice(position)];
}

// excerpt returns the beginning of a text or, if the search first matches further on, the part with that match.
export function excerpt(text, search) {
  const [match] = matchesOf(text, search);
  const start = match?.index > leadLength ? match.index - leadLength : 0;
  return [start > 0 && "…", marked(text.slice(start, start + previewLength + (match?.[0].length ?? 0)), search)];
}

/**
 * isText is false for control characters other than tabs, line breaks and a terminal's escapes. Binary data is often valid UTF-8.
 * @type {(text: unknown) => boolean}
 */
export const isText = (text) => typeof text === "string" && !/[\0-\x08\v\f\x0e-\x1a\x1c-\x1f]/.test(text);

/** @type {(owner: object, member: string) => boolean} */
const isNull = (owner, member) => (owner[member] ?? owner[member + "_base64"]) === undefined;

// readableText returns the key or value (as named by member) of a record or header as decoded JSON or as text, or else undefined.
export function readableText(owner, member) {
  return owner[member + "_decoded"] ?? owner[member + "_decoded_prefix"] ?? (isText(owner[member]) ? owner[member] : undefined);
}

/**
 * integerOf reads 4 or 8 bytes as Kafka's IntegerDeserializer or LongDeserializer does. It returns false for other lengths.
 * @type {(data: Uint8Array) => string | false}
 */
function integerOf(data) {
  const view = new DataView(data.buffer);
  return (data.length === 4 && String(view.getInt32(0))) || (data.length === 8 && String(view.getBigInt64(0)));
}

/**
 * plainText is like readableText, but returns binary data in a form such as "0x0000002a (42)".
 * @type {(owner: object, member: string) => string | undefined}
 */
export function plainText(owner, member) {
  const text = readableText(owner, member);
  if (text !== undefined || isNull(owner, member)) return text;
  const data = rawBytes(owner, member);
  const integer = integerOf(data);
  return `0x${hex(data, "")}${integer ? ` (${integer})` : ""}`;
}

// preview renders the key or value of a record or header for a table cell.
export function preview(owner, member, { whenNull = "null", search } = {}) {
  const tag = (text, title) => el("span", { class: "tag", title }, text);
  const reason = owner[member + "_decode_error"];
  const text = readableText(owner, member);
  if (reason || (text === undefined && !isNull(owner, member))) {
    const data = rawBytes(owner, member);
    const integer = integerOf(data); // it comes first, because a narrow column cuts off the end
    return [integer && `${integer} = `, reason ? tag("not decoded", reason) : tag("hex"), " ", hex(data.subarray(0, previewLength))];
  }
  if (text === undefined) return tag(whenNull);
  if (text === "") return tag("empty");
  const schema = schemaLink(owner, member);
  return [schema && [schema, " "], excerpt(text, search)];
}

// payload returns the whole key or value of a record, with buttons for its formats. name starts the name of its download.
export function payload(record, member, { title, name, whenNull, search }) {
  const text = record[member] ?? null;
  if (isNull(record, member)) return el("div", { id: member }, el("h3", {}, title), el("p", {}, quiet(whenNull)));

  const data = rawBytes(record, member);
  const decoded = record[member + "_decoded"];
  const reason = record[member + "_decode_error"];
  const formats = {};
  if (decoded) formats.Decoded = () => (decoded.length > maxFormattedBytes ? blocks(decoded, search) : colour(indent(decoded), search));
  if (text !== null && isJSON(text)) formats.JSON = () => colour(indent(text), search);
  formats.Text = () => blocks(text ?? new TextDecoder().decode(data), search);
  formats.Hex = () => blocks(hexDump(data));

  const content = el("pre", { tabindex: 0, role: "region", "aria-label": title });
  const buttons = Object.keys(formats).map((format) => button(format, () => choose(format), "small"));
  const choose = (format) => {
    for (const b of buttons) b.ariaPressed = String(b.textContent === format);
    content.className = format.toLowerCase();
    content.replaceChildren(el("code", {}, formats[format]()));
  };
  if (decoded) choose("Decoded");
  else if (!isText(text) || reason) choose("Hex");
  else choose(formats.JSON && data.length <= maxFormattedBytes ? "JSON" : "Text");

  const readable = decoded ?? text;
  const copy = readable !== null && copyButton(() => readable);
  const actions = el("div", { class: "actions" }, buttons, copy, button("Download", () => save([data], `${name}.${member}`), "small"));
  const schema = [schemaLink(record, member), " ", quiet(record[member + "_message"])];
  const integer = !decoded && !isText(text) && integerOf(data);
  const size = quiet(bytes(data.length), integer && `, or the integer ${integer}`);
  return el("div", { id: member },
    el("div", { class: "title" }, el("h3", {}, title, " ", size, " ", schema), actions),
    reason && el("p", { class: "problem" }, `Not decoded: ${reason}`),
    content);
}

// blocks splits a text at the ends of lines if it can, so that the browser lays out only the visible part of a large value.
export function blocks(text, search) {
  const size = 32 << 10;
  const parts = [];
  for (let start = 0; start < text.length;) {
    let part = text.slice(start, start + size);
    if (part.length === size) part = part.slice(0, part.lastIndexOf("\n") + 1) || part.replace(/[\ud800-\udbff]$/, "");
    parts.push(part);
    start += part.length;
  }
  return parts.length > 1 ? parts.map((part) => el("span", { class: "block" }, marked(part, search))) : marked(text, search);
}

function hexDump(data) {
  const width = matchMedia("(max-width: 800px)").matches ? 8 : 16;
  const printable = (byte) => (byte >= 0x20 && byte < 0x7f ? byte : 0x2e);
  const lines = [];
  for (let offset = 0; offset < data.length; offset += width) {
    const row = data.subarray(offset, offset + width);
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${hex(row).padEnd(3 * width)} ${String.fromCharCode(...row.map(printable))}`);
  }
  return lines.join("\n");
}

function isJSON(text) {
  if (!/^\s*[[{]/.test(text)) return false;
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// colour adds syntax highlighting to the tokens from indent.
export function colour(tokens, search) {
  const text = tokens.join("");
  if (text.length > maxColouredLength) return blocks(text, search);
  return tokens.map((token, i) => {
    if (token.startsWith('"')) return el("span", { class: tokens[i + 1] === ": " ? "name" : "string" }, marked(token, search));
    return /^[\w-]/.test(token) ? el("span", { class: "literal" }, marked(token, search)) : token;
  });
}
