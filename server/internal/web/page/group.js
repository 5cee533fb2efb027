// The view of one group.

import { change, query } from "./api.js";
import { blockedKeysTab } from "./blocked-keys.js";
import { Chart } from "./chart.js";
import { deadLettersTab } from "./dead-letters.js";
import { $, button, el, facts, heading, link, patch, quiet, tabs } from "./dom.js";
import { chosenTime, openConfirmation, openForm, showChoice } from "./form.js";
import { compact, count, exact, number, ranges } from "./format.js";
import { serverNow } from "./health.js";
import { groupStatus, lagRecords, lagTime, lagTrend } from "./lag.js";
import { settingsList } from "./settings.js";
import { List, numeric, table } from "./table.js";
import { topicLink } from "./topics.js";
import { address, go, notify } from "./view.js";

const maxPreviewRows = 100;

const partitionKey = ({ topic, partition }) => `${topic}/${partition}`;

/** @type {(n?: number) => string | HTMLElement} */
const exactIfKnown = (n) => (n >= 0 ? exact(n) : quiet("unknown"));

const offsetList = {
  noun: "offset",
  key: partitionKey,
  columns: [
    { title: "Topic", field: "topic", cell: (o) => topicLink(o.topic) },
    numeric("Partition", "partition", String),
    { title: "Offset", field: "offset", numeric: true, cell: unreadRecords },
    numeric("End offset", "end_offset"),
    numeric("Lag", "lag", exactIfKnown),
    { title: "Behind by", field: "seconds", numeric: true, cell: lagTime },
  ],
};

/** @type {(offset: {lost?: number, blocked?: number, blocked_by?: string}) => Array} */
const trouble = ({ lost, blocked, blocked_by: id }) => [
  lost > 0 && el("div", { class: "bad" }, `${count(lost, "record")} lost`),
  blocked > 0 && el("div", {}, `${count(blocked, "record")} behind `,
    id ? ["the transaction ", link(address(["transactions"], { search: id }), id)] : link("#/transactions", "an open transaction")),
];

// A share group has these columns after the others.
const queueColumns = [
  numeric("Locked", "locked", exactIfKnown),
  numeric("Delayed", "delayed", exactIfKnown),
  numeric("Dropped", "dropped", exactIfKnown),
  numeric("Unwritten dead letters", "unwritten_dead_letters", exactIfKnown),
];

const offsetRow = (offset) => ({ offset: -1, lag: -1, ...offset, ...offset.queue, seconds: offset.lag_time?.seconds ?? -1 });

function unreadRecords({ topic, partition, offset }) {
  if (offset < 0) return link(address(["topics", topic], { partition, from: "oldest" }), "no commits yet");
  return link(address(["topics", topic], { partition, from: "offset", offset }), exact(offset));
}

const memberList = {
  noun: "member",
  key: (m) => m.id,
  text: (m) => [m.id, m.instance, m.client_id, m.host, m.type].join(" "),
  columns: [
    { title: "Member", field: "id", cell: (m) => [m.id, m.instance && quiet(` (instance ${m.instance})`)] },
    { title: "Client", field: "client_id", cell: (m) => m.client_id },
    { title: "Host", field: "host", cell: (m) => m.host },
    { title: "Protocol", field: "type", cell: (m) => m.type },
    { title: "Partitions", cell: (m) => m.assignment.map((a) => el("div", {}, topicLink(a.topic), " ", ranges(a.partitions))) },
  ],
};

export function groupView(view, name, tabName) {
  const tab = openTab(view, name, tabName);
  const actions = el("div", { class: "actions" });
  const [summary, navigation] = [el("div"), el("div")];
  const chart = new Chart(view, { title: "Lag in records", lines: [{ field: "lag" }], format: number, tick: compact });
  const show = (group) => {
    const { reset, delete: mayDelete } = group.permissions;
    patch(actions,
      reset && group.lost > 0 && button("Accept the loss", () => openAcceptLoss(view, group), "change"),
      reset && button("Reset offsets", () => openReset(view, group)),
      mayDelete && button("Delete", () => openDelete(group), "change"));
    patch(summary, groupFacts(group),
      el("div", { id: "problems" }, group.problems?.map((problem) => el("p", { class: "problem" }, problem))),
      group.truncated && el("p", { class: "note" }, "The group is so large that the lists below leave out some partitions or members."),
      group.hidden_offsets > 0 &&
        el("p", {}, `The lag leaves out ${count(group.hidden_offsets, "offset")} in topics that you are not allowed to see.`));
    patch(navigation, tabs(tabLinks(group), address(view.names)));
    chart.show([...group.lag_samples.filter((sample) => sample.time_ms < serverNow()), { time_ms: serverNow(), lag: group.lag }]);
    tab.show?.(group);
  };
  const lag = el("section", { id: "lag", hidden: !tab.withChart && "" }, chart.element);
  return [
    heading(name, { parent: link("#/groups", "Groups") }, actions),
    view.poll({ resource: "groups/-", parameters: () => ({ name }), show }, summary, navigation, el("section", {}, tab.element), lag),
  ];
}

function groupFacts(group) {
  const locked = group.offsets.reduce((total, offset) => total + (offset.queue?.locked ?? 0), 0);
  const trend = group.lag_trend;
  return facts({
    Status: groupStatus(group),
    Lag: lagRecords(group),
    "Behind by": lagTime(group),
    Trend: lagTrend(group),
    ...(trend && {
      Arriving: number(Math.max(trend.progress_per_second + trend.growth_per_second, 0)) + "/s",
      Consumed: number(trend.progress_per_second) + "/s",
    }),
    Members: exact(group.members.length),
    Type: group.type === "share" ? "share (a queue)" : group.type,
    State: group.state,
    ...(group.type === "share" ? { Locked: exact(locked) } : { Assignor: group.protocol || "none" }),
  });
}

function tabLinks({ name, type, permissions }) {
  const to = (...tail) => address(["groups", name, ...tail]);
  return {
    Offsets: to(),
    Members: to("members"),
    ...(type === "share" && { "Dead letters": to("dead-letters"), "Blocked keys": to("blocked-keys") }),
    ...(permissions.see_settings && { Settings: to("settings") }),
  };
}

// openTab returns a tab's element, and its function show, which gets the group after each refresh.
function openTab(view, name, tabName) {
  if (tabName === "dead-letters") return deadLettersTab(view, name);
  if (tabName === "blocked-keys") return blockedKeysTab(view, name);
  if (tabName === "settings") return settingsTab(view, name);
  const list = new List(view, tabName === "members" ? memberList : offsetList);
  const showOffsets = ({ type, offsets, uncommitted = [], lost, blocked }) => {
    list.columns = offsetList.columns.concat(type === "share" ? queueColumns : [], lost || blocked ? { title: "Notes", cell: trouble } : []);
    const inOrder = [...offsets, ...uncommitted].sort((a, b) => a.partition - b.partition); // the list's own sort is stable
    list.showAll(inOrder.map(offsetRow));
  };
  return { element: list.element, withChart: true, show: tabName === "members" ? (group) => list.showAll(group.members) : showOffsets };
}

function settingsTab(view, name) {
  const list = settingsList(view, (settings) => change("PATCH", "groups/-/settings" + query({ name }), { settings }));
  let group, all;
  const show = () => {
    if (!group || !all) return;
    const applies = (setting) => setting.overridden || setting.name.startsWith("consumer.") !== (group.type === "share");
    list.show(all.filter(applies).map((setting) => ({ ...setting, may_change: group.permissions.change_settings })));
  };
  const showSettings = ({ settings }) => {
    all = settings;
    show();
  };
  const showGroup = (current) => {
    group = current;
    show();
  };
  const source = { resource: "groups/-/settings", parameters: () => ({ name }), show: showSettings };
  return { element: view.poll(source, list.element), show: showGroup };
}

function openDelete({ name, type, members }) {
  const lost = type === "share" ? "its progress and its list of failed jobs" : "its committed offsets";
  const consequence = [
    "This deletes ", el("b", {}, name), ` with ${lost}, but no records. Consumers that use the name later start where their own `,
    "settings say, so they may skip records or read them again.",
    members.length > 0 && el("span", { class: "bad" }, " The group has members. Stop them first."),
  ];
  openConfirmation({ title: "Delete a group", consequence, action: "Delete", name }, async () => {
    await change("DELETE", "groups/-" + query({ name }));
    go(address(["groups"]));
    notify(`Deleted the group ${name}.`);
  });
}

/**
 * openAcceptLoss moves the offsets that are before the start of their partitions to that start, as a shift by 0 does.
 * @param {import("./view.js").View} view
 * @param {{name: string, lost: number}} group
 */
function openAcceptLoss(view, { name, lost }) {
  const consequence = `Zue stops reporting the ${count(lost, "record")} that the group has lost, and the group continues with the oldest ` +
    "records that are left. Stop its consumers first.";
  openConfirmation({ title: "Accept the loss", consequence, action: "Accept" }, async () => {
    await change("POST", "groups/-/reset" + query({ name }), { shift: 0 });
    view.refresh();
  });
}

function resetRequest({ topic, to, offset, time }) {
  const request = { to: to.value, topic: topic.value || undefined };
  if (to.value === "offset") request.to = offset.value;
  if (to.value === "time") request.to = chosenTime(time);
  return request;
}

// openReset shows a form that resets offsets only after a preview of the same request.
function openReset(view, group) {
  let edits = 0;
  let previewed;
  const form = openForm("reset-form", async (fields, pressed) => {
    const dryRun = pressed !== "apply";
    const editsBefore = edits;
    // Records that have arrived since the preview must not be skipped too. The start is looked up again, because retention moves it.
    const request = dryRun || fields.to.value === "start" ? resetRequest(fields) : { offsets: previewed };
    const result = await change("POST", "groups/-/reset" + query({ name: group.name }), { ...request, dry_run: dryRun });
    const { offsets } = result;
    if (!dryRun) {
      notify(`Reset ${count(offsets.length, "offset")}.`);
      view.refresh();
      return "close";
    }
    if (edits === editsBefore) {
      previewed = offsets.map(({ topic, partition, to }) => ({ topic, partition, offset: to }));
      patch($("#preview", form), resetPreview(group, result));
      fields.apply.disabled = offsets.length === 0;
    }
    return "stay";
  });
  form.oninput = () => {
    edits++;
    showChoice(form.elements.to);
    patch($("#preview", form));
    form.elements.apply.disabled = true;
  };
  showChoice(form.elements.to);
  const topics = new Set(group.offsets.concat(group.uncommitted ?? []).map((o) => o.topic));
  patch($("datalist", form), [...topics].map((topic) => el("option", {}, topic)));
}

function resetPreview(group, { offsets, effect, has_members }) {
  const cleared = effect?.cleared_failed_jobs;
  const columns = [
    { title: "Partition", cell: partitionKey },
    numeric("From", "from", (from) => (from === null ? "none" : exact(from))),
    numeric("To", "to"),
  ];
  return [
    effect && el("p", {},
      `In ${count(offsets.length, "partition")}, the group will read ${count(effect.repeated, "record")} again and skip `,
      `${count(effect.skipped, "record")}. It will then have ${count(effect.lag, "record")} to read there.`,
      cleared > 0 && ` ${count(cleared, "job")} ${cleared === 1 ? "leaves" : "leave"} the list of failed jobs, and will run again.`),
    has_members && el("p", { class: "bad" }, "The group has members. Stop them before the reset."),
    group.offsets.some((o) => o.queue?.locked) && el("p", { class: "bad" }, "Workers hold locks on jobs. Stop them before the reset."),
    el("div", { class: "scroll", tabindex: 0 }, table(columns, offsets.slice(0, maxPreviewRows))),
    offsets.length > maxPreviewRows && el("p", {}, quiet(`The table has the first ${maxPreviewRows} partitions.`)),
  ];
}
