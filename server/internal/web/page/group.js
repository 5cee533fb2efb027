// The view of one group.

import { change, query } from "./api.js";
import { chart } from "./chart.js";
import { $, button, el, facts, link, patch, quiet, tabs } from "./dom.js";
import { openForm, showChoice } from "./form.js";
import { count, duration, exact, number, ranges } from "./format.js";
import { health } from "./health.js";
import { List, numeric, table } from "./table.js";
import { topicLink } from "./topics.js";
import { address, notify } from "./view.js";

const maxPreviewRows = 100;

const partitionKey = ({ topic, partition }) => `${topic}/${partition}`;

const offsetList = {
  noun: "offset",
  key: partitionKey,
  columns: [
    { title: "Topic", field: "topic", cell: (o) => topicLink(o.topic) },
    numeric("Partition", "partition", String),
    { title: "Offset", field: "offset", numeric: true, cell: unreadRecords },
    numeric("End offset", "end_offset"),
    numeric("Lag", "lag"),
  ],
};

const age = (seconds) => (seconds < 0 ? "–" : duration(seconds));

// A share group has these columns after the others. Its rows come from queueRow.
const queueColumns = [
  numeric("Locked", "locked"),
  numeric("Delayed", "delayed"),
  numeric("Dropped", "dropped"),
  numeric("Unwritten dead letters", "unwritten_dead_letters"),
  numeric("Oldest record", "age", age),
];

const queueRow = (offset) => ({ ...offset, ...offset.queue, age: offset.queue?.oldest_age_seconds ?? -1 });

function queueFacts(rows) {
  const sum = (field) => exact(rows.reduce((total, row) => total + row[field], 0));
  const oldest = rows.reduce((most, row) => Math.max(most, row.age), -1);
  return { Locked: sum("locked"), "Unwritten dead letters": sum("unwritten_dead_letters"), "Oldest record": age(oldest) };
}

function unreadRecords({ topic, partition, offset }) {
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

export function groupView(view, name, tab) {
  const list = new List(view, tab === "members" ? memberList : offsetList);
  const actions = el("div", { class: "actions" });
  const summary = el("div");
  const show = (group) => {
    const now = Date.now() + health.clockOffset;
    const points = [...group.lag_samples, { time_ms: now, lag: group.lag }];
    const shares = group.type === "share";
    const offsets = shares ? group.offsets.map(queueRow) : group.offsets;
    if (tab !== "members") list.columns = offsetList.columns.concat(shares ? queueColumns : []);
    patch(actions, button("Reset offsets", () => openReset(view, group)));
    patch(summary,
      facts({
        Type: group.type, State: group.state, Assignor: group.protocol || "none", Members: exact(group.members.length), Lag: exact(group.lag),
        ...(shares && queueFacts(offsets)),
      }),
      group.hidden_offsets > 0 && el("p", {}, `The lag leaves out ${count(group.hidden_offsets, "offset")} in topics that you are not allowed to see.`),
      el("section", { id: "lag" }, chart({ title: "Lag over time", points, now, format: number, lines: [{ field: "lag" }] })));
    list.showAll(tab === "members" ? group.members : offsets);
  };
  const links = { Offsets: address(["groups", name]), Members: address(["groups", name, "members"]) };
  return [
    el("div", { class: "title" }, el("h1", {}, name), actions),
    view.poll({ resource: "groups/-", parameters: () => ({ name }), show }, summary, tabs(links, address(view.names)), el("section", {}, list.element)),
  ];
}

function resetRequest({ topic, to, offset, time }) {
  const request = { to: to.value, topic: topic.value || undefined };
  if (to.value === "offset") request.to = offset.value;
  if (to.value === "time") request.to = new Date(time.value).toISOString();
  return request;
}

// openReset shows a form that resets offsets only after a preview of the same request.
function openReset(view, group) {
  let edits = 0;
  const form = openForm("reset-form", async (fields, pressed) => {
    const dryRun = pressed !== "apply";
    const editsBefore = edits;
    const { offsets } = await change("POST", "groups/-/reset" + query({ name: group.name }), { ...resetRequest(fields), dry_run: dryRun });
    if (!dryRun) {
      notify(`Reset ${count(offsets.length, "offset")}.`);
      view.refresh();
      return "close";
    }
    if (edits === editsBefore) {
      patch($("#preview", form), resetPreview(group, offsets));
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
  const topics = new Set(group.offsets.map((o) => o.topic));
  patch($("datalist", form), [...topics].map((topic) => el("option", {}, topic)));
}

function resetPreview(group, offsets) {
  const moves = offsets.map(({ from, to }) => (from === null ? 0 : to - from));
  const sum = (numbers) => numbers.reduce((a, b) => a + Math.abs(b), 0);
  const repeated = count(sum(moves.filter((n) => n < 0)), "record");
  const skipped = count(sum(moves.filter((n) => n > 0)), "record");
  const columns = [
    { title: "Partition", cell: partitionKey },
    numeric("From", "from", (from) => (from === null ? "none" : exact(from))),
    numeric("To", "to"),
  ];
  return [
    el("p", {}, `In ${count(offsets.length, "partition")}, the group will read ${repeated} again and skip ${skipped}.`),
    group.members.length > 0 && el("p", { class: "bad" }, "The group has members. Stop them before the reset."),
    el("div", { class: "scroll", tabindex: 0 }, table(columns, offsets.slice(0, maxPreviewRows))),
    offsets.length > maxPreviewRows && el("p", {}, quiet(`The table has the first ${maxPreviewRows} partitions.`)),
  ];
}
