// The columns of a list of records. The view's parameter columns has fields such as value.customer.name, separated by commas.

import { $, el, patch, quiet } from "./dom.js";
import { checkbox, checkedValues, openForm } from "./form.js";
import { time } from "./format.js";
import { fieldPath, fieldsOf, unquote } from "./json.js";
import { contains, excerpt, isText, plainText, preview, readableText } from "./payload.js";
import { recordId } from "./record.js";
import { go } from "./view.js";

const maxColumns = 12;
const maxChoices = 200;

// chosenFields splits the parameter columns. A comma in the quoted name of a field does not count.
export const chosenFields = (view) => view.parameters.columns?.match(/(?:[^,"]|"(?:\\.|[^"\\])*")+/g)?.slice(0, maxColumns) ?? [];

const knownFields = new WeakMap();

// fields returns a map with the text of each field of a record's value, key and headers.
export function fields(record) {
  if (!knownFields.has(record)) {
    const members = ["value", "key"].flatMap((member) => fieldsOf(readableText(record, member) ?? "", member));
    const headers = (record.headers ?? []).filter((h) => typeof h.key === "string");
    const textOf = (json, content = unquote(json)) => (isText(content) ? content : json);
    knownFields.set(record, new Map([
      ...members.map(([path, json]) => [path, textOf(json)]),
      ...headers.map((h) => [fieldPath("headers", h.key), plainText(h, "value") ?? "null"]),
    ]));
  }
  return knownFields.get(record);
}

export const clipped = (content) => el("div", { class: "preview" }, content);

/**
 * excerptCell shows the beginning of a key or a value, in the form in which lists of the API have it.
 * @param {{text?: string, base64?: string, bytes: number}} data
 * @returns {HTMLElement}
 */
export function excerptCell({ text, base64, bytes }) {
  if (bytes === 0) return quiet("empty");
  const isCut = bytes > (base64 ? atob(base64) : new TextEncoder().encode(text)).length;
  return clipped([base64 ? [quiet("base64 "), base64] : text, isCut && "…"]);
}

// recordLink returns a link that opens a record of the view's list.
export function recordLink(view, record, text) {
  const label = `Offset ${record.offset} of partition ${record.partition}`;
  return el("a", { href: view.link({ record: recordId(record) }), "aria-label": text === undefined && label }, text ?? record.offset);
}

export function recordColumns(view) {
  const { search } = view.parameters;
  const chosen = chosenFields(view).map((path) => ({ title: path.replace(/^value\./, ""), cell: (r) => clipped(fieldCell(r, path, search)) }));
  const whole = [
    { title: "Value", cell: (r) => clipped(preview(r, "value", { whenNull: "tombstone", search })) },
    { title: "Headers", numeric: true, cell: (r) => headersCell(r, search) },
  ];
  return [
    { title: "Offset", numeric: true, cell: (r) => recordLink(view, r) },
    { title: "Partition", numeric: true, cell: (r) => r.partition },
    { title: "Time", cell: (r) => time(r.timestamp) },
    { title: "Key", cell: (r) => clipped(preview(r, "key", { search })) },
    ...(chosen.length > 0 ? chosen : whole),
  ];
}

function fieldCell(record, path, search) {
  const text = fields(record).get(path);
  if (text !== undefined) return excerpt(text, search);
  const reason = record[path.match(/^\w*/)[0] + "_decode_error"];
  if (reason) return el("span", { class: "tag", title: reason }, "not decoded");
  const wasCut = record.size !== undefined;
  return wasCut ? el("span", { class: "tag", title: "Open the record to see all its fields" }, "too large") : quiet("–");
}

// headersCell shows a header that matches the search, or else the number of headers.
function headersCell({ headers = [], size }, search) {
  const match = headers.find((h) => contains(h.key, search) || contains(h.value, search));
  if (match) return clipped(excerpt(`${match.key ?? ""}: ${match.value ?? ""}`, search));
  const maybeCut = size && headers.length === 20; // the API cuts a record to 20 headers
  return maybeCut ? "20+" : headers.length > 0 && headers.length;
}

// openColumns lets the user choose columns from the fields of some records.
export function openColumns(view, records) {
  const form = openForm("columns-form", (_, pressed) => {
    go(view.link({ columns: pressed === "none" ? null : checkedValues(form).join(",") }));
  });
  const chosen = chosenFields(view);
  const choices = [...new Set([...chosen, ...records.flatMap((record) => [...fields(record).keys()])])].slice(0, maxChoices);
  patch($(".choices", form), choices.map((path) => checkbox(path, chosen.includes(path))),
    choices.length === maxChoices && quiet(`This list ends after ${maxChoices} fields.`),
    choices.length === 0 && quiet("These records have neither JSON objects nor headers."));
  form.onchange = () => {
    const full = checkedValues(form).length >= maxColumns;
    for (const input of form.querySelectorAll("[type=checkbox]")) input.disabled = full && !input.checked;
  };
  form.onchange();
}
