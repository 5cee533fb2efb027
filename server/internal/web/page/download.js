// Saves the records that a search or a filter selects as a file.

import { get, path } from "./api.js";
import { chosenFields, fields } from "./columns.js";
import { $, patch, save } from "./dom.js";
import { openForm } from "./form.js";
import { bytes, count, exact, moment } from "./format.js";
import { stringifyRecord } from "./json.js";
import { plainText } from "./payload.js";
import { notify } from "./view.js";

// maxLength limits the characters of a file, because the browser holds all of it in memory.
const maxLength = 128 << 20;
const recordsPerRequest = 1000;

// openDownload asks for the format, and reads the records that selection names, from a position on. Closing the dialog stops it.
export function openDownload(view, topic, selection, position) {
  const closed = new AbortController();
  const form = openForm("download-form", async ({ format, limit }) => {
    const layout = format.value === "csv" ? csv(chosenFields(view)) : jsonLines;
    const report = (found, scanned) => patch($("[role=status]", form), `${exact(found)} found in ${count(scanned, "record")} …`);
    const request = { topic, selection, position, limit: limit.valueAsNumber, line: layout.line, report };
    const result = await readLines(request, closed.signal).catch((error) => (closed.signal.aborted ? null : Promise.reject(error)));
    if (!result) return;
    save([layout.head, ...result.lines], `${topic}.${format.value}`);
    const reached = result.lines.length === limit.valueAsNumber ? "your limit" : `the limit of ${bytes(maxLength)}`;
    notify(`Downloaded ${count(result.lines.length, "record")}.`,
      !result.complete && ` The download has reached ${reached}, so more records may match. zue-client consume has no limit.`,
      result.skipped > 0 && ` The filter skipped ${count(result.skipped, "record")} that it could not evaluate.`,
      result.heldBack && " An open transaction holds back newer records, which are not in the file.");
  });
  patch($(".contents", form), describeContents(selection, position),
    view.parameters.cursor && " It does not begin with the page that you see.");
  form.closest("dialog").addEventListener("close", () => closed.abort());
  view.signal.addEventListener("abort", () => closed.abort());
}

/**
 * describeContents says which records a download saves.
 * @param {{partition?: string, search?: string, filter?: string, since?: string}} selection
 * @param {{order: string, offset?: string}} position
 * @returns {string}
 */
function describeContents({ partition, search, filter, since }, { order, offset }) {
  const conditions = [search && "your search", filter && "the filter"].filter(Boolean).join(" and ");
  const records = [
    partition ? `of partition ${partition}` : "of all partitions",
    since && `with a time of ${moment(since)} or later`,
    conditions && `that match ${conditions}`,
  ].filter(Boolean).join(" ");
  const range = order === "newest" ? "the newest to the oldest" : `${offset ? `offset ${offset}` : "the oldest"} to the newest`;
  return `The file will have the records ${records}, from ${range}, up to the limit below.`;
}

async function readLines({ topic, selection, position, limit, line, report }, signal) {
  const lines = [];
  let [length, scanned, skipped, complete] = [0, 0, 0, false];
  const { partitions } = await get(path("topics", topic), {}, signal);
  while (!complete && lines.length < limit && length < maxLength) {
    const parameters = { ...selection, ...position, limit: Math.min(limit - lines.length, recordsPerRequest) };
    const response = await get(path("topics", topic, "records"), parameters, signal);
    for (const record of response.records) {
      lines.push(line(record));
      length += lines.at(-1).length;
    }
    position = { order: position.order, cursor: response.cursor };
    scanned += response.scanned;
    skipped += response.filter_errors ?? 0;
    complete = response.remaining === 0;
    report(lines.length, scanned);
  }
  return { lines, complete, skipped, heldBack: blockedPartitions(partitions, selection.partition).length > 0 };
}

// blockedPartitions returns those of a topic's partitions in which an open transaction holds back records. If selected is the number of
// a partition, only that one counts.
export function blockedPartitions(partitions, selected) {
  return partitions.filter((p) => p.last_stable_offset < p.end_offset && (!selected || String(p.partition) === selected));
}

// jsonLines is the format of zue-client consume --json, which zue-client produce --json can read.
const jsonLines = { head: "", line: (record) => stringifyRecord(record) + "\n" };

// csv returns the format of RFC 4180, with the given fields instead of the value if there are any.
function csv(chosen) {
  const row = (cells) => cells.map(csvCell).join(",") + "\r\n";
  const values = (record) => (chosen.length > 0 ? chosen.map((field) => fields(record).get(field)) : [plainText(record, "value")]);
  return {
    // Without a byte order mark, Excel does not read the file as UTF-8.
    head: "\ufeff" + row(["partition", "offset", "timestamp", "key", ...(chosen.length > 0 ? chosen : ["value"])]),
    line: (record) => row([record.partition, record.offset, record.timestamp, plainText(record, "key"), ...values(record)]),
  };
}

function csvCell(value) {
  let text = String(value ?? "");
  // A spreadsheet would run a producer's text as a formula.
  const isFormula = /^(\s*[=+\-@]|[\t\r])/.test(text) && !/^-\d+(\.\d+)?(e[+-]?\d+)?$/i.test(text);
  if (isFormula) text = "'" + text;
  return /[",;\t\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}
