// The audit log, which consists of two internal topics.

import { explain as explainProblem, get } from "./api.js";
import { recordLink } from "./columns.js";
import { badge, el, emptyState, heading, patch, quiet, tabs } from "./dom.js";
import { exact, moment } from "./format.js";
import { onHealth, serverNow } from "./health.js";
import { marked } from "./payload.js";
import { RecordBrowser } from "./records.js";
import { address, go, repeat } from "./view.js";

const outcomeLevels = { succeeded: "good", failed: "bad", denied: "bad", unknown: "warn", requested: "warn" };
// maxSearchedIDs keeps the filter of a search for outcomes below the server's limit of 2,048 bytes.
const maxSearchedIDs = 50;
// A change that was requested more recently than this may still be running, so the search for its outcome is repeated.
const changeMillis = 60e3;

export function auditView(view, tab) {
  const topic = tab === "access" ? "__zue_audit_access" : "__zue_audit";
  const section = el("section");
  const content = el("div");
  const explain = (title, text) => patch(section, emptyState(title, text));
  let opened;
  onHealth(view, async ({ user, permissions }) => {
    if (opened) return;
    opened = true;
    if (!user) return explain("The audit log begins with the first user", "Until then, changes appear only in the nodes' log output.");
    // The topic is created with its first record. Other failures appear when the browser reads it.
    const status = await get("topics/" + topic, {}, view.signal).then(() => 200, (error) => error.status);
    if (view.signal.aborted) return;
    if (status === 403 && !tab && permissions.read_audit_log) return go(address(["audit", "access"]), { replace: true });
    const missing = status === 404;
    opened = !missing;
    if (missing) return explain("Nothing has been recorded yet", "A new event appears within a few seconds.");
    section.replaceChildren(content);
    const requests = new Requests(view, topic, () => browser.redraw());
    const layout = { name: "audit", columns: () => columns(view, requests), rows: (records) => requests.rows(records) };
    const browser = new RecordBrowser(view, topic, content, layout);
    Object.assign(content.querySelector("[name=filter]"), { placeholder: 'value.user == "shop" && value.event == "topic created"' });
  });
  const links = { Changes: address(["audit"]), "Logins and refusals": address(["audit", "access"]) };
  const about = "Who changed what, who logged in, and whose requests were refused.";
  return [heading("Audit log", { about }), tabs(links, address(view.names)), section];
}

// eventOf returns the event in a record, or a placeholder if the list has only the beginning of the record.
function eventOf(record) {
  try {
    return JSON.parse(record.value) ?? {};
  } catch {
    return { event: "open the record to see this event" };
  }
}

// Requests tells the records that announce a finished change from those without an outcome. The outcome is a later record with the same
// id, which may be on another page or may not match the filter.
class Requests {
  /** @type {Map<string, {offset: number, time: string, state: "unchecked" | "alone" | "finished"}>} those of the page, by id */
  #byID = new Map();

  /**
   * @param {import("./view.js").View} view
   * @param {string} topic
   * @param {() => void} onChange
   */
  constructor(view, topic, onChange) {
    Object.assign(this, { topic, onChange });
    this.restartSearch = repeat((signal) => this.#search(signal).catch(explainProblem), view.signal); // the rows say "checking" meanwhile
  }

  /**
   * rows returns one record for each change of a page, without those whose outcome is elsewhere.
   * @param {object[]} records
   * @returns {object[]}
   */
  rows(records) {
    const earlier = this.#byID;
    this.#byID = new Map();
    const rows = [];
    for (const same of Map.groupBy(records, (record) => eventOf(record).id ?? record).values()) {
      const row = same.find((record) => eventOf(record).outcome !== "requested") ?? same[0];
      const { id, outcome, time } = eventOf(row);
      if (outcome === "requested") this.#byID.set(id, earlier.get(id) ?? { offset: row.offset, time, state: "unchecked" });
      if (this.#byID.get(id)?.state !== "finished") rows.push(row);
    }
    if ([...this.#byID.keys()].some((id) => !earlier.has(id))) this.restartSearch();
    return rows;
  }

  /** @type {(id: string) => boolean} */
  isUnchecked = (id) => this.#byID.get(id)?.state === "unchecked";

  /** @param {AbortSignal} signal */
  async #search(signal) {
    const isDue = ([, { state, time }]) => state === "unchecked" || (state === "alone" && serverNow() - Date.parse(time) < changeMillis);
    const wanted = new Map([...this.#byID].filter(isDue).slice(0, maxSearchedIDs));
    let position = { offset: Math.min(...[...wanted.values()].map((request) => request.offset)) };
    while (wanted.size > 0) {
      const filter = `value.outcome != "requested" && value.id in ${JSON.stringify([...wanted.keys()])}`;
      const page = await get(`topics/${this.topic}/records`, { ...position, filter, limit: wanted.size }, signal);
      const finished = new Set(page.records.map((record) => eventOf(record).id));
      for (const [id, request] of wanted) {
        if (!finished.has(id) && page.remaining > 0) continue;
        request.state = finished.has(id) ? "finished" : "alone";
        wanted.delete(id);
      }
      position = { cursor: page.cursor };
      this.onChange();
    }
  }
}

function columns(view, requests) {
  const mark = (text) => marked(String(text ?? ""), view.parameters.search);
  const column = (title, cell) => ({ title, cell: (record) => cell(eventOf(record)) });
  const outcome = (e) => e.outcome && badge(outcomeLevels[e.outcome] ?? "idle", e.outcome);
  const detail = ([name, value]) =>
    el("span", { class: "detail" }, quiet(name + ": "), mark(typeof value === "string" ? value : JSON.stringify(value)));
  return [
    { title: "Time", cell: (record) => recordLink(view, record, moment(eventOf(record).time ?? record.timestamp)) },
    column("User", (e) => mark(e.user)),
    column("Event", (e) => [mark(e.event), e.count > 1 && quiet(` × ${exact(e.count)}`)]),
    column("Outcome", (e) => (requests.isUnchecked(e.id) ? quiet("checking …") : outcome(e))),
    column("Details", (e) => [Object.entries(e.details ?? {}).map(detail), e.error && el("div", { class: "bad" }, mark(e.error))]),
    column("Client", (e) => mark(e.client)),
  ];
}
