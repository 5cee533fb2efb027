// The view of one topic. Each tab has an element, and a function show that gets the topic after each refresh.

import { change, path } from "./api.js";
import { button, el, facts, heading, link, patch, quiet, tabs } from "./dom.js";
import { openConfirmation, openForm } from "./form.js";
import { bytes, count, exact, number } from "./format.js";
import { groupList } from "./groups.js";
import { rate } from "./health.js";
import { openProduce } from "./produce.js";
import { recordsTab } from "./records.js";
import { scheduleBadges, scheduledTab, watchSchedules } from "./schedule.js";
import { settingsList } from "./settings.js";
import { subjectLink, subjectsOf } from "./subjects.js";
import { List, numeric } from "./table.js";
import { policy, retention, topicBadges } from "./topics.js";
import { address, go, notify } from "./view.js";

export function topicView(view, name, tabName) {
  const tab = openTab(view, name, tabName);
  const actions = el("div", { class: "actions change" });
  const [summary, navigation] = [el("div"), el("div")];
  let subjects = {};
  let schedule, scheduleIsCurrent, lastTopic;
  subjectsOf(name, view.signal).then((found) => {
    subjects = found;
    if (found.key || found.value || found.failed) view.refresh();
  });
  const to = (...tail) => address(["topics", name, ...tail]);
  const showSummary = (topic) => {
    patch(navigation, tabs({
      Records: to(),
      ...((schedule || tabName === "scheduled") && { Scheduled: to("scheduled") }),
      Partitions: to("partitions"),
      Groups: to("groups"),
      Settings: to("settings"),
    }, address(view.names)));
    patch(summary, facts({
      ...(topicBadges(topic).some(Boolean) && { State: topicBadges(topic) }),
      Partitions: exact(topic.partitions.length),
      Offsets: exact(topic.records),
      Size: bytes(topic.bytes),
      "Records/s": rate(topic.records_per_second, number),
      "Bytes/s": rate(topic.bytes_per_second, bytes),
      ...(topic.retention && { Policy: policy(topic.retention), Retention: retention(topic.retention) }),
      ...(schedule && { Scheduled: scheduleIsCurrent ? scheduleBadges(schedule) : quiet("unknown") }),
      ...(subjects.failed && { Schemas: quiet("unknown") }),
      ...(subjects.key && { "Key schema": subjectLink(subjects.key) }),
      ...(subjects.value && { "Value schema": subjectLink(subjects.value) }),
    }));
  };
  watchSchedules(view, (schedules) => {
    scheduleIsCurrent = schedules !== null;
    if (schedules) {
      schedule = schedules.find((s) => s.name === name || s.target === name);
      tab.showSchedule?.(schedule);
    }
    if (schedule && lastTopic) showSummary(lastTopic);
  });
  const show = (topic) => {
    lastTopic = topic;
    showSummary(topic);
    patch(actions,
      topic.permissions.write && !topic.importing && button("Produce a record", () => openProduce(view, topic, tab.reload), "primary"),
      topic.permissions.add_partitions && !topic.importing && schedule?.name !== name && button("Add partitions", () => openGrow(view, topic)),
      topic.permissions.delete && button("Delete", () => openDelete(name)));
    tab.show?.(topic);
  };
  return [
    heading(name, { parent: link("#/topics", "Topics") }, actions),
    view.poll({ resource: path("topics", name), show },
      summary, navigation, el("section", {}, tab.element), tab.below),
  ];
}

function openTab(view, name, tabName) {
  switch (tabName) {
    case "partitions":
      return partitionsTab(view, name);
    case "scheduled":
      return scheduledTab(view);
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
  const list = settingsList(view, (settings) => change("PATCH", path("topics", name), { settings }));
  const denied = el("p", {}, "You are not allowed to see the settings of this topic.");
  const show = ({ settings }) => {
    denied.hidden = settings.length > 0;
    list.element.hidden = settings.length === 0;
    list.show(settings);
  };
  return { element: [denied, list.element], show };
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
  const consequence = ["This deletes ", el("b", {}, name), " with all its records. For up to an hour, you can undelete it on the ",
    "page Topics. That time is shorter, or zero, if a disk is almost full or the topic has a short deadline for erasure."];
  openConfirmation({ title: "Delete a topic", consequence, action: "Delete", name }, async () => {
    await change("DELETE", path("topics", name));
    go(address(["topics"]));
    notify(`Deleted the topic ${name}.`);
  });
}
