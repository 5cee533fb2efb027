// The tab with the records of a topic. Its parameters are:
//
//   partition, search    select the records
//   from, offset, time   the position; without from, the newest record comes first
//   cursor, back         a later page; with back, the page ends at the cursor
//   live                 "on" or "paused"
//   record               the open record

import { $, el, pageLink, patch, template } from "./dom.js";
import { showChoice } from "./form.js";
import { count, exact, localTime, time } from "./format.js";
import { preview } from "./payload.js";
import { Reader } from "./reader.js";
import { recordId, watchRecord } from "./record.js";
import { table } from "./table.js";
import { address, go } from "./view.js";

// drawInterval limits how often a live view draws, whatever the rate of records.
const drawInterval = 200;

export function recordsTab(view, name) {
  const element = el("div");
  let browser;
  const show = (topic) => {
    if (!topic.permissions.read) {
      if (!browser) patch(element, "You are not allowed to read the records of this topic.");
      return;
    }
    browser ??= new RecordBrowser(view, name, element);
    browser.setPartitions(topic.partitions.length);
  };
  return { element, show, reload: () => browser?.reloadUnlessLive() };
}

// position converts a view's URL parameters to the read order and starting point of its first API request.
function position({ from, offset, time, cursor, back }) {
  const order = Boolean(from) === Boolean(back) ? "newest" : "oldest";
  if (cursor) return { order, cursor };
  if (from === "offset") return { order, offset };
  if (from === "time") return { order, since: time };
  return { order };
}

// selection returns a key that is equal for any two sets of parameters that select the same records.
const selection = (parameters) => JSON.stringify([parameters.partition, parameters.search, parameters.from, position(parameters)]);

class RecordBrowser {
  #reader;
  #selection;
  #drawTimer = null;

  constructor(view, topic, root) {
    Object.assign(this, { view, topic, root });
    root.replaceChildren(template("records-tab"));
    this.fields = $("form", root).elements;
    this.fields.from.onchange = () => this.#showChoice();
    $("form", root).onsubmit = (event) => this.#submit(event);
    $("#live", root).onclick = () => this.#toggleLive();
    $("#stop", root).onclick = () => this.#toggleReading();
    $("#records", root).onclick = openClickedRow;
    view.signal.addEventListener("abort", () => this.#closeReader());
    view.watch(() => this.#applyAddress());
    watchRecord(view, topic);
  }

  setPartitions(partitions) {
    this.fields.partition.max = partitions - 1;
    this.#showChoice();
  }

  reloadUnlessLive() {
    if (!this.view.parameters.live && !this.view.signal.aborted) this.#openReader();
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
    const { partition, search } = this.view.parameters;
    this.#closeReader();
    this.#selection = selection(this.view.parameters);
    this.#reader = new Reader(this.topic, { partition, search }, position(this.view.parameters), () => this.#drawSoon());
    this.#reader.read();
    this.#draw();
  }

  #closeReader() {
    this.#reader?.stopReading();
    this.#reader?.pause();
  }

  #fillForm() {
    for (const name of ["from", "offset", "partition", "search"]) this.fields[name].value = this.view.parameters[name] ?? "";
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
    const { from, offset, time, partition, search } = this.fields;
    const parameters = { partition: partition.value, search: search.value, from: from.value };
    if (from.value === "offset") parameters.offset = offset.value;
    if (from.value === "time") parameters.time = new Date(time.value).toISOString();
    if (from.value === "" && this.#live) parameters.live = "on";
    this.#selection = null; // the same address reads again
    go(address(this.view.names, parameters));
  }

  #toggleLive() {
    const { live, partition, search } = this.view.parameters;
    if (!live) {
      this.#selection = null;
      go(address(this.view.names, { partition: this.fields.partition.value, search: this.fields.search.value, live: "on" }));
      return;
    }
    // The address of a pause has the cursor, so a reload shows the same records. The reader stays, and continues from there.
    const state = this.#reader.following ? { live: "paused", cursor: this.#reader.startCursor } : { live: "on" };
    const parameters = { partition, search, ...state };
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
    const records = back ? this.#reader.records.reverse() : this.#reader.records;
    const streaming = this.#reader.following;
    patch($("#records", this.root), records.length > 0 && table(columns(this.view), records, { key: recordId }));
    patch($("#records-problem", this.root), this.#reader.problem);
    patch($("#live", this.root), streaming ? "Pause" : live ? "Resume" : "Live");
    patch($("#stream", this.root), live && streamStatus(this.#reader));
    patch($(".pager", this.root), !streaming && pager(this.view, this.#reader));
    drawProgress(this.root, this.#reader, records.length);
  }
}

function drawProgress(root, reader, found) {
  const { scanned, remaining, complete, reading } = reader;
  const searching = !complete && Boolean(reader.filter.search);
  const interrupted = !complete && !reading && reader.remaining !== null;
  patch($("#progress", root), progressText(reader, found));
  $("progress", root).hidden = !searching;
  $("progress", root).value = scanned / (scanned + remaining) || 0;
  $("#stop", root).hidden = !searching && !interrupted;
  patch($("#stop", root), reading ? "Stop" : "Continue");
}

function progressText({ scanned, remaining, complete, reading, filter, followedCount }, found) {
  if (remaining === null) return reading && "Reading …";
  if (!filter.search) return found === 0 ? "No records" : count(found, "record");
  if (followedCount > 0) return `${exact(found)} found`;
  const text = `${exact(found)} found in ${count(scanned, "record")}`;
  return complete ? text : `${text}, ${exact(remaining)} left to search`;
}

function streamStatus({ following, connected, followedCount }) {
  const received = count(followedCount, "new record");
  if (!following) return `Paused after ${received}`;
  return connected ? el("span", { class: "good" }, `● Live: ${received}`) : "Connecting …";
}

function pager(view, reader) {
  const { from, cursor, back } = view.parameters;
  const to = (point, backwards) => point && view.link({ cursor: point, back: backwards ? "true" : null, live: null, record: null });
  const atFirstRecord = !cursor && (!from || from === "oldest");
  const onwards = reader.remaining > 0 && to(reader.cursor, back);
  const reverse = !atFirstRecord && to(reader.startCursor, !back);
  const [previous, next] = back ? [onwards, reverse] : [reverse, onwards];
  return [pageLink(from ? "Older" : "Newer", previous), pageLink(from ? "Newer" : "Older", next)];
}

function columns(view) {
  const open = (r) => el("a", { href: view.link({ record: recordId(r) }), "aria-label": `Offset ${r.offset} of partition ${r.partition}` }, r.offset);
  const clipped = (content) => el("div", { class: "preview" }, content);
  return [
    { title: "Offset", numeric: true, cell: open },
    { title: "Partition", numeric: true, cell: (r) => r.partition },
    { title: "Time", cell: (r) => time(r.timestamp) },
    { title: "Key", cell: (r) => clipped(preview(r, "key")) },
    { title: "Value", cell: (r) => clipped(preview(r, "value", "tombstone")) },
    { title: "Headers", numeric: true, cell: headerCount },
  ];
}

function headerCount({ headers = [], size }) {
  const maybeCut = size && headers.length === 20; // the API cuts a record to 20 headers
  return maybeCut ? "20+" : headers.length > 0 && headers.length;
}

function openClickedRow(event) {
  if (event.target.closest("a") || !getSelection().isCollapsed) return;
  const link = event.target.closest("tbody tr")?.querySelector("a");
  link?.focus();
  link?.click();
}
