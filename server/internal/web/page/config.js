// The settings of the whole cluster.

import { badge, code, el, heading, quiet } from "./dom.js";
import { List } from "./table.js";

const sources = {
  stored: ["info", "stored", "Stored in the cluster, for all nodes"],
  flag: ["idle", "flag", "From a flag of this node"],
  default: ["idle", "default"],
};

const shown = (value) => value || quiet("empty");

function valueOf({ value, suspended }) {
  const advice = `The stored value ${suspended} does not apply since the cluster was restored. Store it again to confirm it.`;
  return [shown(value), suspended && [" ", badge("warn", "suspended"), el("div", { class: "doc" }, advice)]];
}

const columns = [
  { title: "Setting", field: "name", cell: (s) => [code(s.name), el("div", { class: "doc" }, s.doc, s.kafka_name && ` In Kafka: ${s.kafka_name}.`)] },
  { title: "Value", cell: valueOf },
  { title: "Source", field: "source", cell: (s) => badge(...(sources[s.source] ?? ["idle", s.source])) },
  { title: "If not stored", cell: (s) => quiet(s.value === s.fallback ? "the same" : shown(s.fallback)) },
];

export function configView(view) {
  const list = new List(view, { noun: "setting", columns, key: (s) => s.name, text: (s) => `${s.name} ${s.kafka_name ?? ""} ${s.doc}` });
  list.element.className = "settings";
  const about = ["A stored value applies to all nodes, and overrides their flags. Administrators store one with ", code("zue-client config set"), "."];
  return [
    heading("Cluster settings", { about }),
    view.poll({ resource: "config", show: ({ settings }) => list.showAll(settings) }, el("section", {}, list.element)),
  ];
}
