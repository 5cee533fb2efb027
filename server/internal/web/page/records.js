// Browses the records of a topic. The view's parameters are:
//
//   partition, search, filter   select the records
//   from, offset, time          the position; without from, the newest record comes first
//   cursor, back                a later page; with back, the page ends at the cursor
//   live                        "on" or "paused"
//   columns                     the fields that replace the column with the value
//   record                      the open record

import { openColumns, recordColumns } from "./columns.js";
import { $, el, link, pageLink, patch, template } from "./dom.js";
import { blockedPartitions, openDownload } from "./download.js";
import { chosenTime, openNote, showChoice } from "./form.js";
import { count, exact, localTime } from "./format.js";
import { Reader } from "./reader.js";
import { recordId, watchRecord } from "./record.js";
import { firstRecord } from "./snippets.js";
import { table } from "./table.js";
import { address, go } from "./view.js";

// drawInterval limits how often a live view draws, whatever the rate of records.
const drawInterval = 200;
// The server cuts each key, value and header of a list to this many bytes. Matches and fields can be anywhere, so they need more.
const previewBytes = 4096;
const maxPreviewBytes = 65535;

export function recordsTab(view, name) {
  const element = el("div");
  const guide = firstRecord(view, name);
  const note = el("p", { class: "note" });
  let browser;
  let blockedAt = new Set();
  let previous; // the topic at the last refresh
  let awaitsRecord = false; // a record whose request has failed may still be stored
  const readableEnd = (topic) => topic.partitions.reduce((sum, p) => sum + p.last_stable_offset, 0);
  const show = (topic) => {
    // Most transactions end before the next refresh, and are not worth a note.
    const blocked = blockedPartitions(topic.partitions, view.parameters.partition).map((p) => `${p.partition}-${p.last_stable_offset}`);
    patch(note, blocked.some((position) => blockedAt.has(position)) &&
      ["An ", link("#/transactions", "open transaction"), " holds back newer records, so they are not in this list yet."]);
    blockedAt = new Set(blocked);

    guide.hidden = !topic.permissions.write || topic.importing || topic.partitions.some((p) => p.end_offset > 0);
    if (!topic.permissions.read) {
      if (!browser) patch(element, "You are not allowed to read the records of this topic.");
      return;
    }
    browser ??= new RecordBrowser(view, name, element);
    browser.setPartitions(topic.partitions.length);
    previous ??= topic;
    const hasGrown = readableEnd(topic) > readableEnd(previous);
    if (topic.partitions[0].number !== previous.partitions[0].number) browser.restart();
    else if (hasGrown && (awaitsRecord || previous.records === 0)) reload();
    previous = topic;
  };
  const reload = ({ uncertain = false } = {}) => {
    awaitsRecord = uncertain;
    browser?.reloadUnlessLive();
  };
  return { element: [note, element], below: guide, show, reload };
}

// position converts a view's URL parameters to the read order and starting point of its first API request.
function position({ from, offset, cursor, back }) {
  const order = Boolean(from) === Boolean(back) ? "newest" : "oldest";
  if (cursor) return { order, cursor };
  if (from === "offset") return { order, offset };
  return { order };
}

// selection returns a key that is equal for any two sets of parameters that select the same records.
const selection = (parameters) => JSON.stringify([kept(parameters), parameters.from, parameters.time, position(parameters)]);

// kept returns the parameters that stay when the user changes the position.
const kept = ({ partition, search, filter, columns }) => ({ partition, search, filter, columns });

// RecordBrowser fills an element with a form and a list of records. A page for special records, such as dead letters, passes a layout:
//
//   name      a class for the element, which can hide parts of the form
//   columns   returns the columns of the table
//   rows      returns the records of a page that are worth a row
//   filter    replaces the user's filter
export class RecordBrowser {
  #reader;
  #selection;
  #drawTimer = null;
  #edited = false; // the form differs from the address

  constructor(view, topic, root, layout = {}) {
    Object.assign(this, { view, topic, root });
    this.layout = { columns: () => recordColumns(view), rows: (records) => records, ...layout };
    root.className = layout.name ?? "topic-records";
    root.replaceChildren(template("records-tab"));
    this.fields = $("form", root).elements;
    this.fields.from.onchange = () => this.#showChoice();
    $("form", root).onsubmit = (event) => this.#submit(event);
    $("form", root).oninput = () => (this.#edited = true);
    $("#live", root).onclick = () => this.#toggleLive();
    $("#stop", root).onclick = () => this.#toggleReading();
    $("#filter-help", root).onclick = () => openNote(template("filter-examples"));
    $("#columns", root).onclick = () => openColumns(view, this.#reader.records);
    $("#download", root).onclick = () => this.#download();
    $("#records", root).onclick = openClickedRow;
    view.signal.addEventListener("abort", () => this.#closeReader());
    view.watch(() => this.#applyAddress());
    watchRecord(view, topic);
  }

  setPartitions(partitions) {
    this.fields.partition.max = partitions - 1;
    this.#showChoice();
  }

  // redraw shows the same records again, for a layout whose columns depend on other data.
  redraw() {
    this.#drawSoon();
  }

  reloadUnlessLive() {
    if (!this.view.parameters.live && !this.view.signal.aborted) this.#openReader();
  }

  /** restart shows the first page of a topic that was created again, in which the old cursors and offsets mean nothing. */
  restart() {
    this.#selection = null;
    const { from, time, live } = this.view.parameters;
    const start = from === "offset" ? { from: "oldest" } : { from, time };
    go(address(this.view.names, { ...kept(this.view.parameters), ...start, live: live === "on" ? live : null }), { replace: true });
  }

  get #live() {
    const { live, from, back } = this.view.parameters;
    return live === "on" && !from && !back;
  }

  #applyAddress() {
    if (selection(this.view.parameters) !== this.#selection) {
      this.#fillForm();
      this.#openReader();
    }
    if (this.#live) this.#reader.follow();
    else this.#reader.pause();
    this.#draw();
  }

  #openReader() {
    const { search, columns } = this.view.parameters;
    const cut = search || columns ? maxPreviewBytes : previewBytes;
    this.#closeReader();
    this.#selection = selection(this.view.parameters);
    this.#reader = new Reader(this.topic, { ...this.#query(), cut }, position(this.view.parameters), () => this.#drawSoon());
    this.#reader.read();
    this.#draw();
  }

  // query returns the parameters of the API that select the records.
  #query() {
    const { partition, search, filter, from, time } = this.view.parameters;
    return { partition, search, filter: this.layout.filter ?? filter, since: from === "time" ? time : undefined };
  }

  // download saves the whole result, from its first page on. It first applies what the user has typed.
  #download() {
    const form = $("form", this.root);
    if (this.#edited) form.requestSubmit();
    if (this.#edited) return; // the browser shows which field is invalid
    const { from, offset } = this.view.parameters;
    openDownload(this.view, this.topic, this.#query(), position({ from, offset }));
  }

  // typed returns the parameters that select records, as the user has typed them.
  #typed() {
    const { partition, search, filter } = this.fields;
    return { partition: partition.value, search: search.value, filter: filter.value.trim(), columns: this.view.parameters.columns };
  }

  #closeReader() {
    this.#reader?.stopReading();
    this.#reader?.pause();
  }

  #fillForm() {
    this.#edited = false;
    for (const name of ["from", "offset", "partition", "search", "filter"]) this.fields[name].value = this.view.parameters[name] ?? "";
    this.fields.time.value = localTime(new Date(this.view.parameters.time ?? Date.now())).slice(0, -".000".length);
    this.#showChoice();
  }

  #showChoice() {
    const { from, partition } = this.fields;
    showChoice(from);
    partition.required = from.value === "offset" && partition.max !== "0";
    partition.placeholder = partition.required ? "" : "all";
  }

  #submit(event) {
    event.preventDefault();
    const { from, offset, time } = this.fields;
    const parameters = { ...this.#typed(), from: from.value };
    if (from.value === "offset") parameters.offset = offset.value;
    if (from.value === "time") parameters.time = chosenTime(time);
    if (from.value === "" && this.#live) parameters.live = "on";
    this.#selection = null; // the same address reads again
    go(address(this.view.names, parameters));
  }

  #toggleLive() {
    if (!this.view.parameters.live) {
      this.#selection = null;
      go(address(this.view.names, { ...this.#typed(), live: "on" }));
      return;
    }
    // The address of a pause has the cursor, so a reload shows the same records. The reader stays, and continues from there.
    const state = this.#reader.following ? { live: "paused", cursor: this.#reader.startCursor } : { live: "on" };
    const parameters = { ...kept(this.view.parameters), ...state };
    this.#selection = selection(parameters);
    go(address(this.view.names, parameters), { replace: true });
  }

  #toggleReading() {
    if (this.#reader.reading) this.#reader.stopReading();
    else this.#reader.read();
    this.#draw();
  }

  #drawSoon() {
    if (this.#drawTimer !== null) return;
    this.#drawTimer = setTimeout(() => this.#draw(), this.#reader.connected ? drawInterval : 0);
  }

  #draw() {
    clearTimeout(this.#drawTimer);
    this.#drawTimer = null;
    const { back, live } = this.view.parameters;
    const records = this.layout.rows(back ? this.#reader.records.reverse() : this.#reader.records);
    const streaming = this.#reader.following;
    patch($("#records", this.root), records.length > 0 && table(this.layout.columns(), records, { key: recordId }));
    patch($("#filter-note", this.root), !this.layout.filter && filterNote(this.#reader));
    patch($("#records-problem", this.root), this.#reader.problem);
    patch($("#live", this.root), streaming ? "Pause" : live ? "Resume" : "Live");
    patch($("#stream", this.root), live && streamStatus(this.#reader));
    patch($(".pager", this.root), !streaming && pager(this.view, this.#reader));
    drawProgress(this.root, this.#reader, records.length);
  }
}

function drawProgress(root, reader, found) {
  const { scanned, remaining, complete, reading } = reader;
  const searching = !complete && reader.selective && (reading || remaining !== null);
  const interrupted = !complete && !reading && reader.remaining !== null;
  patch($("#progress", root), progressText(reader, found));
  $("progress", root).hidden = !searching;
  $("progress", root).value = scanned / (scanned + remaining) || 0;
  $("#stop", root).hidden = !searching && !interrupted;
  patch($("#stop", root), reading ? "Stop" : "Continue");
}

function progressText({ scanned, remaining, complete, reading, selective, followedCount }, found) {
  if (remaining === null) return reading && "Reading …";
  if (!selective && !complete) return `${count(found, "record")} so far`;
  if (!selective) return found === 0 ? "No records" : count(found, "record");
  if (followedCount > 0) return `${exact(found)} found`;
  const text = `${exact(found)} found in ${count(scanned, "record")}`;
  if (remaining === 0) return text;
  return `${text}, ${exact(remaining)} left to search${complete ? " on the next pages" : ""}`;
}

// filterNote reports records that the filter has skipped, because a mistyped field would otherwise look like a filter without matches.
function filterNote({ filterErrors, filterError }) {
  return filterErrors > 0 && `The filter skipped ${count(filterErrors, "record")} that it could not evaluate, the first because of: ${filterError}`;
}

function streamStatus({ following, connected, followedCount }) {
  const received = count(followedCount, "new record");
  if (!following) return `Paused after ${received}`;
  return connected ? el("span", { class: "good" }, `● Live: ${received}`) : "Connecting …";
}

function pager(view, reader) {
  const { from, cursor, back } = view.parameters;
  // A backward read is not limited to a time, so its address must not claim one.
  const backward = { back: "true", ...(from === "time" && { from: "oldest", time: null }) };
  const to = (point, backwards) => point && view.link({ cursor: point, back: null, live: null, record: null, ...(backwards && backward) });
  const atFirstRecord = !cursor && (!from || from === "oldest");
  const onwards = reader.remaining > 0 && to(reader.cursor, back);
  const reverse = !atFirstRecord && to(reader.startCursor, !back);
  const [previous, next] = back ? [onwards, reverse] : [reverse, onwards];
  return [pageLink(from ? "Older" : "Newer", previous), pageLink(from ? "Newer" : "Older", next)];
}

function openClickedRow(event) {
  if (event.target.closest("a, button") || !getSelection().isCollapsed) return;
  const opener = event.target.closest("tbody tr")?.querySelector("a");
  opener?.focus();
  opener?.click();
}
