// The tab with the failed jobs of a queue. The group itself knows which jobs can be sent back. Their reasons and contents are in the
// dead-letter topic, if the group has one.

import { change, get, path, Problem, query } from "./api.js";
import { clipped, recordLink } from "./columns.js";
import { badge, button, code, el, emptyState, link, patch, quiet, rowButton } from "./dom.js";
import { openConfirmation } from "./form.js";
import { count, exact, moment } from "./format.js";
import { marked, preview } from "./payload.js";
import { recordId } from "./record.js";
import { RecordBrowser } from "./records.js";
import { table } from "./table.js";
import { topicLink } from "./topics.js";
import { address, notify } from "./view.js";

const maxDroppedRows = 100;

export const droppedReasons = {
  rejected: "Rejected by a worker",
  exhausted: "Out of delivery attempts",
  expired: "Removed before it was done",
};

// letterReasons has plain words for the messages that Kafka has defined for dead letters.
const letterReasons = new Map([
  ["Offset rejected by client.", droppedReasons.rejected],
  ["Offset delivery count exceeded the threshold.", droppedReasons.exhausted],
]);

export function deadLettersTab(view, name) {
  const [summary, letters] = [el("div"), el("div")];
  let group, failed, browser, opened;
  const show = () => {
    if (!group || !failed) return;
    patch(summary, failedJobs(view, group, failed));
    browser?.redraw();
    if (opened || !group.dead_letter_topic) return;
    opened = true;
    openLetters(view, group, letters, () => ({ group, failed })).then((result) => (browser = result));
  };
  const showFailed = (current) => {
    if (current.jobs.count > failed?.jobs.count && !view.parameters.cursor) browser?.reloadUnlessLive();
    failed = current;
    show();
  };
  const showGroup = (current) => {
    group = current;
    show();
  };
  const source = { resource: "queues/-/failed", parameters: () => ({ name }), show: showFailed };
  return { element: view.poll(source, summary, letters), show: showGroup };
}

// rangesOf returns the ranges of offsets in a list of jobs, each with its topic and partition.
const rangesOf = (jobs) => (jobs.partitions ?? []).flatMap(({ ranges, ...partition }) => ranges.map((r) => ({ ...partition, ...r })));

/** @type {(ranges: Array<{first: number, last: number}>) => number} */
const sizeOf = (ranges) => ranges.reduce((sum, r) => sum + r.last - r.first + 1, 0);

/** @type {(job: {topic: string, partition: number, offset: number}) => string} */
export const jobName = ({ topic, partition, offset }) => `${topic}/${partition} @ ${offset}`;

export const jobLink = ({ topic, partition }, offset, text) => link(address(["topics", topic], { record: `${partition}-${offset}` }), text);

function failedJobs(view, group, { jobs, unlisted, unwritten_dead_letters: unwritten = 0 }) {
  const dropped = rangesOf(jobs).filter((range) => range.state !== "dead-lettered");
  const redrivable = jobs.count - sizeOf(dropped.filter((range) => range.state === "expired"));
  const total = jobs.count + unlisted + unwritten;
  const topic = group.dead_letter_topic;
  const hidden = group.hidden_offsets > 0;
  const none = hidden ? badge("idle", "Unknown") : badge("good", "No failed jobs");
  const actions = group.permissions.reset && el("div", { class: "actions change" },
    redrivable > 0 && button(`Send back ${count(redrivable, "job")}`, () => openRedrive(view, group.name, redrivable), "primary"),
    dropped.length > 0 && button("Forget dropped jobs", () => openForget(view, group.name, false)),
    jobs.count + unlisted > sizeOf(dropped) && button("Forget all failed jobs", () => openForget(view, group.name, true)));
  return [
    el("div", { class: "title", id: "failed" },
      el("p", {}, total > 0 ? badge("bad", count(total, "failed job")) : none,
        topic && quiet(" Dead letters go to the topic ", topicLink(topic), ".")),
      actions),
    hidden && el("p", { class: "note" }, "This page leaves out the failed jobs in topics that you are not allowed to see."),
    unwritten > 0 && el("p", { class: "note" }, `Zue cannot list or send back ${count(unwritten, "job")} until the dead letters are written.`),
    unlisted > 0 && el("p", { class: "note" },
      `The queue no longer knows the offsets of ${count(unlisted, "older job")}, so it cannot send them back.`),
    dropped.length > 0 && droppedTable(view, group, dropped),
    !topic && emptyState("This queue has no dead-letter topic that you may see", "Without one, it keeps only the offsets of failed jobs. ",
      "To get a dead letter for each one, set ", code("errors.deadletterqueue.topic.name"), " under Settings."),
  ];
}

function droppedTable(view, group, dropped) {
  // If they fit, the jobs have a row each, and with it their own buttons.
  const singly = (r) => Array.from({ length: sizeOf([r]) }, (_, i) => ({ ...r, first: r.first + i, last: r.first + i }));
  const ranges = sizeOf(dropped) <= maxDroppedRows ? dropped.flatMap(singly) : dropped;
  const columns = [
    { title: "Dropped jobs", cell: (r) => jobLink(r, r.first, `${r.topic}/${r.partition} @ ${r.first}${r.last > r.first ? "–" + r.last : ""}`) },
    { title: "Reason", cell: (r) => droppedReasons[r.state] ?? r.state },
    { title: "Jobs", numeric: true, cell: (r) => exact(r.last - r.first + 1) },
    ...jobActions(view, group, (r) => r.first === r.last && { ...r, offset: r.first }),
  ];
  return [
    table(columns, ranges.slice(0, maxDroppedRows)),
    ranges.length > maxDroppedRows && el("p", {}, quiet("To see all dropped jobs, run zue-client group failed.")),
  ];
}

// openLetters fills an element with the group's dead letters, and returns their browser. Several groups can share a dead-letter topic.
async function openLetters(view, { name, dead_letter_topic: topic }, element, current) {
  const details = await get(path("topics", topic), {}, view.signal).catch(() => null); // the browser reports a failure
  if (view.signal.aborted) return null;
  if (details?.permissions.read === false) {
    patch(element, el("p", {}, "You are not allowed to read the dead letters."));
    return null;
  }
  const filter = `headers["__dlq.errors.group"] == ${JSON.stringify(name)}`;
  // A job that fails again gets another dead letter. The pages begin with the newest, so the latest letter of a job is seen first.
  const latest = new Map();
  const rows = (letters) => {
    for (const letter of letters) {
      const other = latest.get(jobKey(letter)) ?? letter;
      const isLater = Date.parse(letter.timestamp) - Date.parse(other.timestamp) || letter.offset - other.offset;
      if (isLater >= 0) latest.set(jobKey(letter), { timestamp: letter.timestamp, offset: letter.offset, id: recordId(letter) });
    }
    return letters;
  };
  return new RecordBrowser(view, topic, element, { name: "dead-letters", filter, rows, columns: () => letterColumns(view, current(), latest) });
}

const header = (letter, name) => letter.headers?.findLast((h) => h.key === "__dlq.errors." + name)?.value ?? "";
const jobOf = (letter) => ({ topic: header(letter, "topic"), partition: header(letter, "partition"), offset: header(letter, "offset") });

/** @type {(letter: object) => string} */
const jobKey = (letter) => JSON.stringify(jobOf(letter));

function letterColumns(view, { group, failed }, latest) {
  const { search } = view.parameters;
  const waiting = rangesOf(failed.jobs);
  const listsAll = failed.unlisted === 0 && sizeOf(waiting) === failed.jobs.count;
  const visibleTopics = new Set(group.offsets.map((offset) => offset.topic));
  const isLatest = (letter) => latest.get(jobKey(letter)).id === recordId(letter);
  const failedJob = (letter) => {
    const { topic, partition, offset } = jobOf(letter);
    const range = waiting.find((r) => r.topic === topic && String(r.partition) === partition && r.first <= offset && offset <= r.last);
    return isLatest(letter) && range !== undefined && { ...range, offset: Number(offset) };
  };
  const state = (letter) => {
    const { topic } = jobOf(letter);
    if (!isLatest(letter)) return badge("idle", "Sent back", "The job has a later dead letter");
    if (failedJob(letter)) return badge("bad", "Failed");
    if (!listsAll || !visibleTopics.has(topic)) return badge("idle", "Unknown", "The queue's list of failed jobs does not cover this job");
    return badge("idle", "Cleared", "The queue no longer lists this job as failed, because it was sent back or forgotten");
  };
  const job = (letter) => jobLink(jobOf(letter), jobOf(letter).offset, jobName(jobOf(letter)));
  return [
    { title: "Time", cell: (r) => recordLink(view, r, moment(r.timestamp)) },
    { title: "Status", cell: state },
    { title: "Reason", cell: (r) => marked(letterReasons.get(header(r, "message")) ?? header(r, "message"), search) },
    { title: "Attempts", numeric: true, cell: (r) => header(r, "delivery.count") },
    { title: "Job", cell: job },
    { title: "Value", cell: (r) => clipped(preview(r, "value", { whenNull: "not copied", search })) },
    ...jobActions(view, group, failedJob),
  ];
}

/**
 * jobActions returns the column with the buttons for single failed jobs, or no column if the user may not use them.
 * @param {object} view
 * @param {{name: string, permissions: {reset: boolean}}} group
 * @param {(row: object) => {topic: string, partition: number, offset: number, state: string} | false} jobOfRow
 * @returns {Array<object>}
 */
export function jobActions(view, { name, permissions }, jobOfRow) {
  const buttons = (job) => job && el("div", { class: "actions" },
    job.state !== "expired" && rowButton("Send back", jobName(job), () => openRedriveJob(view, name, job)),
    rowButton("Forget", jobName(job), () => openForgetJob(view, name, job)));
  return permissions.reset ? [{ cell: (row) => buttons(jobOfRow(row)) }] : [];
}

// changeJob redrives or forgets one job. It throws a Problem if the job is not affected.
async function changeJob(view, action, name, { topic, partition, offset }) {
  const { jobs, removed } = await change("POST", `queues/-/${action}` + query({ name }), { topic, partition, offset });
  view.refresh();
  if (removed?.count > 0) throw new Problem({ detail: "the job's record no longer exists: the job remains failed until you forget it" });
  if (jobs.count === 0) throw new Problem({ detail: "the queue no longer lists this job as failed: it was already sent back or forgotten" });
}

function openRedriveJob(view, name, job) {
  const consequence = ["The queue ", el("b", {}, name), ` delivers the job ${jobName(job)} again. Other groups see no duplicate.`];
  openConfirmation({ title: "Send a job back", consequence, action: "Send back", harmless: true }, async () => {
    await changeJob(view, "redrive", name, job);
    notify(`Sent back the job ${jobName(job)}.`);
  });
}

function openForgetJob(view, name, job) {
  const consequence = `The job ${jobName(job)} can then no longer be sent back. If it blocks its key, the key's later jobs run without it.`;
  openConfirmation({ title: "Forget a job", consequence, action: "Forget" }, async () => {
    await changeJob(view, "forget", name, job);
    notify(`Forgot the job ${jobName(job)}.`);
  });
}

function openRedrive(view, name, jobs) {
  const consequence = [
    "The queue ", el("b", {}, name), ` delivers all its failed jobs again, currently ${exact(jobs)}, whatever your search shows. `,
    "Other groups see no duplicates, and the dead letters stay in their topic.",
  ];
  openConfirmation({ title: "Send failed jobs back", consequence, action: "Send back", harmless: true }, async () => {
    const { jobs: sent, removed } = await change("POST", "queues/-/redrive" + query({ name }), {});
    notify(`Sent back ${count(sent.count, "job")}.`,
      removed?.count > 0 && ` The records of ${count(removed.count, "job")} no longer exist, so these jobs remain failed until you forget them.`);
    view.refresh();
  });
}

function openForget(view, name, all) {
  const consequence = all ? "No failed job of the queue can then be sent back. The dead letters stay in their topic."
    : "The dropped jobs can then no longer be sent back. Jobs with a dead letter are not affected.";
  openConfirmation({ title: all ? "Forget all failed jobs" : "Forget dropped jobs", consequence, action: "Forget" }, async () => {
    const { jobs } = await change("POST", "queues/-/forget" + query({ name }), { dead_lettered: all });
    notify(`Forgot ${count(jobs.count, "job")}.`);
    view.refresh();
  });
}
