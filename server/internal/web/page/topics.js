// The list of topics.

import { change, Problem } from "./api.js";
import { button, el, link, quiet } from "./dom.js";
import { openForm, optionalNumber, parsePairs } from "./form.js";
import { bytes, number } from "./format.js";
import { rate } from "./health.js";
import { List, numeric } from "./table.js";
import { address, go, notify } from "./view.js";

export const topicLink = (name) => link(address(["topics", name]), name);

const columns = [
  { title: "Topic", field: "name", cell: (t) => (t.importing ? [topicLink(t.name), " ", quiet("(being imported)")] : topicLink(t.name)) },
  numeric("Partitions", "partitions"),
  numeric("Records", "records", number),
  numeric("Size", "bytes", bytes),
  { title: "Records/s", field: "rate", numeric: true, cell: (t) => rate(t.records_per_second, number) },
  { title: "Bytes/s", numeric: true, cell: (t) => rate(t.bytes_per_second, bytes) },
];

export function topicsView(view) {
  const list = new List(view, { noun: "topic", columns, key: (t) => t.name });
  const createButton = button("Create a topic", () => openForm("create-form", create), "primary change");
  createButton.hidden = true;
  const show = ({ topics, count, may_create }) => {
    createButton.hidden = !may_create;
    list.showPage(topics, count);
  };
  const source = { resource: "topics", parameters: () => list.query(), show };
  return [
    el("div", { class: "title" }, el("h1", {}, "Topics"), createButton),
    view.poll(source, el("section", {}, list.element)),
  ];
}

async function create(fields) {
  const name = fields.topic.value.trim();
  const pairs = parsePairs(fields.settings.value).map((pair) => pair.map((text) => text.trim()));
  const settings = Object.fromEntries(pairs);
  if (Object.keys(settings).length < pairs.length) throw new Problem({ detail: "a setting is on two lines: remove one of them" });
  await change("POST", "topics", { name, partitions: optionalNumber(fields.partitions), settings });
  go(address(["topics", name]));
  notify(`Created the topic ${name}.`);
}
