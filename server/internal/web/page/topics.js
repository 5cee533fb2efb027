// The list of topics.

import { change, Problem } from "./api.js";
import { deletedTopics } from "./deleted-topics.js";
import { badge, button, el, emptyState, heading, link, quiet } from "./dom.js";
import { openForm, optionalNumber, parsePairs, showPreview, understand } from "./form.js";
import { bytes, number, period } from "./format.js";
import { rate } from "./health.js";
import { welcome } from "./snippets.js";
import { List, numeric } from "./table.js";
import { address, go, notify } from "./view.js";

export const topicLink = (name) => link(address(["topics", name]), name);

export function topicBadges({ importing, internal, retention }) {
  return [
    importing && [" ", badge("warn", "being imported")],
    internal && [" ", badge("idle", "internal")],
    retention?.tiered && [" ", badge("info", "tiered")],
    retention?.direct && [" ", badge("info", "direct")],
  ];
}

export const policy = (retention) => ["compact", "delete"].filter((name) => retention[name]).join(", ") || "none";

export function retention({ ms, bytes: size }) {
  const limits = [ms >= 0 && period(ms), size >= 0 && `${bytes(size)} per partition`].filter(Boolean);
  return limits.join(" or ") || quiet("no limit");
}

const columns = [
  { title: "Topic", field: "name", cell: (t) => [topicLink(t.name), topicBadges(t)] },
  { title: "Policy", cell: (t) => (t.retention ? policy(t.retention) : quiet("hidden")) },
  { title: "Retention", cell: (t) => (t.retention ? retention(t.retention) : quiet("hidden")) },
  numeric("Partitions", "partitions"),
  numeric("Offsets", "records", number),
  numeric("Size", "bytes", bytes),
  { title: "Records/s", field: "rate", numeric: true, cell: (t) => rate(t.records_per_second, number) },
  { title: "Bytes/s", numeric: true, cell: (t) => rate(t.bytes_per_second, bytes) },
];

export function topicsView(view) {
  const tools = () => {
    const shown = view.parameters.internal;
    return link(view.link({ internal: shown ? null : true, page: null }), `${shown ? "Hide" : "Show"} internal topics`);
  };
  const empty = emptyState("There is no topic that you may see", "Create one, or ask an administrator for a permission on a topic.");
  const list = new List(view, { noun: "topic", columns, key: (t) => t.name, tools, empty });
  const guide = welcome(view);
  const createButton = button("Create a topic", openCreate, "primary change");
  createButton.hidden = true;
  const show = ({ topics, count, may_create }) => {
    createButton.hidden = !may_create;
    guide.update({ topics, count: view.parameters.search ? 0 : count });
    list.showPage(topics, count);
  };
  const source = { resource: "topics", parameters: () => ({ ...list.query(), hide_internal: !view.parameters.internal }), show };
  return [
    heading("Topics", {}, createButton),
    view.poll(source, el("section", {}, list.element), guide.element),
    deletedTopics(view),
  ];
}

/** @type {(fields: HTMLFormControlsCollection) => string[][]} */
const typedSettings = (fields) => parsePairs(fields.settings.value).map((pair) => pair.map((text) => text.trim()));

function openCreate() {
  const form = openForm("create-form", create);
  showPreview(form, async () => {
    const lines = [];
    for (const [name, text] of typedSettings(form.elements)) lines.push(`${name}=${(await understand(name, text)).text}`);
    return lines.length > 0 ? `The topic will have ${lines.join(" ")}` : "";
  });
}

async function create(fields) {
  const name = fields.topic.value.trim();
  const pairs = typedSettings(fields);
  const settings = Object.fromEntries(pairs);
  if (Object.keys(settings).length < pairs.length) throw new Problem({ detail: "a setting is on two lines: remove one of them" });
  await change("POST", "topics", { name, partitions: optionalNumber(fields.partitions), settings });
  go(address(["topics", name]));
  notify(`Created the topic ${name}.`);
}
