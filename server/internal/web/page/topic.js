// The view of one topic. Each tab has an element, and a function show that gets the topic after each refresh.

import { change, path, Problem } from "./api.js";
import { $, button, el, facts, link, patch, quiet, tabs } from "./dom.js";
import { openForm } from "./form.js";
import { bytes, count, duration, exact, number } from "./format.js";
import { groupList } from "./groups.js";
import { rate } from "./health.js";
import { openProduce } from "./produce.js";
import { recordsTab } from "./records.js";
import { subjectLink, subjectsOf } from "./subjects.js";
import { List, numeric } from "./table.js";
import { address, go, notify } from "./view.js";

export function topicView(view, name, tabName) {
  const tab = openTab(view, name, tabName);
  const actions = el("div", { class: "actions change" });
  const summary = el("div");
  let subjects = {};
  subjectsOf(name, view.signal).then((found) => {
    subjects = found;
    if (found.key || found.value) view.refresh();
  });
  const show = (topic) => {
    patch(summary, facts({
      ...(topic.importing && { State: "being imported" }),
      Partitions: exact(topic.partitions.length),
      Records: exact(topic.records),
      Size: bytes(topic.bytes),
      "Records/s": rate(topic.records_per_second, number),
      "Bytes/s": rate(topic.bytes_per_second, bytes),
      ...(subjects.key && { "Key schema": subjectLink(subjects.key) }),
      ...(subjects.value && { "Value schema": subjectLink(subjects.value) }),
    }));
    patch(actions,
      topic.permissions.write && !topic.importing && button("Produce a record", () => openProduce(view, topic, tab.reload), "primary"),
      topic.permissions.alter && button("Add partitions", () => openGrow(view, topic)),
      topic.permissions.delete && button("Delete", () => openDelete(name)));
    tab.show?.(topic);
  };
  const to = (...tail) => address(["topics", name, ...tail]);
  const links = { Records: to(), Partitions: to("partitions"), Groups: to("groups"), Settings: to("settings") };
  return [
    el("div", { class: "title" }, el("h1", {}, name), actions),
    view.poll({ resource: path("topics", name), show }, summary, tabs(links, address(view.names)), el("section", {}, tab.element)),
  ];
}

function openTab(view, name, tabName) {
  switch (tabName) {
    case "partitions":
      return partitionsTab(view, name);
    case "groups":
      return { element: groupList(view, name) };
    case "settings":
      return settingsTab(view, name);
    default:
      return recordsTab(view, name);
  }
}

function partitionsTab(view, name) {
  const columns = [
    { title: "Partition", field: "partition", cell: ({ partition }) => link(address(["topics", name], { partition }), partition) },
    numeric("Log start offset", "log_start_offset"),
    numeric("End offset", "end_offset"),
    numeric("Last stable offset", "last_stable_offset"),
    numeric("Size", "bytes", bytes),
  ];
  const list = new List(view, { noun: "partition", columns, key: (p) => String(p.partition) });
  return { element: list.element, show: (topic) => list.showAll(topic.partitions) };
}

function settingsTab(view, name) {
  const changeButton = (setting) => {
    const attributes = { class: "change small", "aria-label": `Change ${setting.name}`, onclick: () => openSetting(view, name, setting) };
    return el("button", attributes, "Change");
  };
  const columns = [
    { title: "Setting", field: "rank", cell: (s) => s.name },
    { title: "Value", cell: (s) => [s.overridden ? el("b", {}, s.value) : quiet(s.value), " ", quiet(meaning(s))] },
    { title: "Source", cell: (s) => (s.overridden ? `this topic (default: ${s.default || "empty"})` : quiet("default")) },
    { title: "", numeric: true, cell: (s) => s.changeable && changeButton(s) },
  ];
  const list = new List(view, { noun: "setting", columns, key: (s) => s.name });
  const denied = el("p", {}, "You are not allowed to see the settings of this topic.");
  const show = ({ settings, permissions }) => {
    denied.hidden = settings.length > 0;
    list.element.hidden = settings.length === 0;
    // The topic's own settings come first.
    list.showAll(settings.map((s) => ({ ...s, rank: `${s.overridden ? 0 : 1} ${s.name}`, changeable: permissions.alter })));
  };
  return { element: [denied, list.element], show };
}

// meaning formats the value of a duration or size setting for people, such as "(7 days)".
function meaning({ name, value }) {
  const n = Number(value);
  if (!/\.(ms|bytes)$/.test(name) || (n >= 0 && n < 1000)) return "";
  if (n < 0 || n > Number.MAX_SAFE_INTEGER) return "(no limit)";
  return `(${name.endsWith(".ms") ? duration(n / 1000) : bytes(n)})`;
}

function openSetting(view, name, setting) {
  const form = openForm("setting-form", async (fields, pressed) => {
    const value = pressed === "default" ? null : fields.value.value;
    await change("PATCH", path("topics", name), { settings: { [setting.name]: value } });
    notify(`Changed ${setting.name}.`);
    view.refresh();
  });
  $(".subject", form).textContent = setting.name;
  $("#removes", form).hidden = !/^(retention\.|cleanup\.policy)/.test(setting.name);
  form.elements.value.value = setting.value;
  form.elements.value.select();
}

function openGrow(view, topic) {
  const form = openForm("grow-form", async (fields) => {
    const partitions = fields.partitions.valueAsNumber;
    await change("PATCH", path("topics", topic.name), { partitions });
    notify(`The topic has ${count(partitions, "partition")} now.`);
    view.refresh();
  });
  const input = form.elements.partitions;
  input.min = input.value = topic.partitions.length + 1;
  input.select();
}

function openDelete(name) {
  const form = openForm("delete-form", async (fields) => {
    if (fields.topic.value !== name) throw new Problem({ detail: `"${fields.topic.value}" is not the name of this topic` });
    await change("DELETE", path("topics", name));
    go(address(["topics"]));
    notify(`Deleted the topic ${name}.`);
  });
  $(".subject", form).textContent = name;
}
