// Scheduled records: the tab of a topic, and the overdue ones in the overview.

import { change, explain, get, path, Problem } from "./api.js";
import { excerptCell } from "./columns.js";
import { badge, card, el, emptyState, link, pageLink, patch, quiet, rowButton } from "./dom.js";
import { openConfirmation } from "./form.js";
import { count, exact, moment } from "./format.js";
import { pageSize, table } from "./table.js";
import { topicLink } from "./topics.js";
import { address, notify, repeat } from "./view.js";

/** @typedef {{name: string, target: string, pending: number, overdue: number, problem?: string}} Schedule */

const maxOverdueRows = 10;

/**
 * watchSchedules calls show periodically with the schedules that the user may see, or with null while they are unknown. It reports no
 * failure, because most clusters have no schedules, and the view's other requests fail too.
 * @param {object} view
 * @param {(schedules: Array<Schedule> | null) => void} show
 */
export function watchSchedules(view, show) {
  repeat(async (signal) => {
    const response = await get("schedules", {}, signal).catch(() => null);
    if (!signal.aborted) show(response?.schedules ?? null);
  }, view.signal);
}

/** @type {(schedule: Schedule) => Array} */
export const scheduleBadges = ({ pending, overdue, problem }) => [
  `${exact(pending)} pending`,
  overdue > 0 && [" ", badge("bad", `${exact(overdue)} overdue`)],
  overdue === 0 && problem && [" ", badge("warn", "Cannot append", problem)],
];

// overdueSchedules returns the overview's list of the topics that have overdue records, which is empty while there are none.
export function overdueSchedules(view) {
  const element = el("div");
  const columns = [
    { title: "Topic", cell: (s) => link(address(["topics", s.target || s.name, "scheduled"]), s.target || s.name) },
    { title: "Overdue", numeric: true, cell: (s) => exact(s.overdue) },
    { title: "Reason", cell: (s) => s.problem ?? quiet("not known") },
  ];
  watchSchedules(view, (schedules) => {
    element.classList.toggle("stale", !schedules);
    if (!schedules) return;
    const late = schedules.filter((s) => s.overdue > 0).sort((a, b) => b.overdue - a.overdue);
    patch(element, late.length > 0 && card("overdue", "Overdue scheduled records", null,
      table(columns, late.slice(0, maxOverdueRows), { key: (s) => s.name }),
      late.length > maxOverdueRows && el("p", {}, quiet("To see all of these topics, run zue-client schedule list."))));
  });
  return element;
}

// scheduledTab lists the pending records of a topic, which is a target or a schedule topic. Its function showSchedule gets the topic's
// schedule, or undefined if the user can see none.
export function scheduledTab(view) {
  const [summary, records] = [el("div", { id: "schedule" }), el("div")];
  let opened;
  const showSchedule = (schedule) => {
    records.hidden = !schedule;
    if (!schedule) {
      patch(summary, emptyState("This topic has no schedule that you may see", "It gets one when a producer schedules a record for it."));
      return;
    }
    patch(summary,
      el("p", {}, scheduleBadges(schedule), quiet(" The records wait in ", topicLink(schedule.name),
        schedule.target && [", and are appended to ", topicLink(schedule.target)], ".")),
      schedule.problem && el("p", { class: "problem" }, schedule.problem));
    if (opened) return;
    opened = true;
    openRecords(view, schedule, records).catch((error) => {
      opened = false;
      patch(records, el("p", { class: "problem" }, explain(error)));
    });
  };
  return { element: [summary, records], showSchedule };
}

// openRecords fills an element with the pending records of a schedule, and keeps them current.
async function openRecords(view, { name, target }, element) {
  const [own, ofTarget] = await Promise.all([name, target].map(async (topic) => {
    try {
      return topic && (await get(path("topics", topic), {}, view.signal)).permissions;
    } catch (error) {
      if (error.temporary) throw error;
      return { read: false, write: false };
    }
  }));
  if (!own.read) {
    patch(element, el("p", {}, "You are not allowed to read the scheduled records."));
    return;
  }
  const mayCancel = own.write && (!target || ofTarget.write);
  const columns = [
    { title: "Due", cell: (r) => moment(new Date(r.at_ms).toJSON()) },
    { title: "Status", cell: (r) => [r.overdue ? badge("bad", "Overdue") : badge("idle", "Pending"), r.problem && el("div", {}, r.problem)] },
    { title: "Id", cell: (r) => excerptCell(r.id) },
    { title: "Key", cell: (r) => (r.key ? excerptCell(r.key) : quiet("null")) },
    { title: "Value", cell: (r) => (r.value ? excerptCell(r.value) : quiet("tombstone")) },
    // The API can cancel only ids that are text.
    ...(mayCancel ? [{ cell: ({ id }) => id.text && rowButton("Cancel", id.text, () => openCancel(view, name, id.text)) }] : []),
  ];
  const list = el("div");
  const show = ({ records, next }) => {
    const { after } = view.parameters;
    patch(list,
      (after || next) && el("nav", { class: "pager", "aria-label": "Pages" },
        pageLink("Earliest", after && view.link({ after: null })), pageLink("Later", next && view.link({ after: next }))),
      records.length > 0 && table(columns, records, { key: (r) => String(r.offset) }));
  };
  const parameters = () => ({ after: view.parameters.after, limit: pageSize });
  element.replaceChildren(view.poll({ resource: path("topics", name, "schedule"), parameters, show }, list));
}

function openCancel(view, name, id) {
  const consequence = ["The record with the id ", el("b", {}, id), " will never be appended."];
  openConfirmation({ title: "Cancel a scheduled record", consequence, action: "Cancel the record" }, async () => {
    const { cancelled } = await change("POST", path("topics", name, "schedule", "cancel"), { ids: [id] });
    view.refresh();
    if (cancelled.length === 0) throw new Problem({ detail: "the record is no longer pending: it was already appended or cancelled" });
    notify(`Cancelled ${count(cancelled.length, "record")}.`);
  });
}
