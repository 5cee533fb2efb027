// The list of groups.

import { code, commas, el, emptyState, heading, link } from "./dom.js";
import { groupStatus, lagRecords, lagTime, lagTrend } from "./lag.js";
import { List, numeric } from "./table.js";
import { topicLink } from "./topics.js";
import { address } from "./view.js";

export const groupLink = (name) => link(address(["groups", name]), name);

const columns = [
  { title: "Group", field: "name", cell: (g) => groupLink(g.name) },
  { title: "Status", field: "status", descending: true, cell: groupStatus },
  { ...numeric("Lag", "lag"), cell: lagRecords },
  { title: "Behind by", field: "lag_time", numeric: true, cell: lagTime },
  { title: "Trend", numeric: true, cell: lagTrend },
  numeric("Members", "members"),
  { title: "Topics", cell: (g) => commas(g.topics.map(topicLink)) },
  { title: "Type", cell: (g) => g.type },
  { title: "State", cell: (g) => g.state },
];

export function groupsView(view) {
  return [heading("Groups", { about: "Consumer groups, and the share groups that work as queues." }), el("section", {}, groupList(view))];
}

// groupList lists all groups, or the groups that read a topic.
export function groupList(view, topic) {
  const empty = emptyState("A group appears when its first consumer starts", "To try one, run ",
    code(`zue-client consume ${topic ?? "default"} --group my-group`), ", or start a Kafka consumer with a group.id.");
  const list = new List(view, { noun: "group", columns, key: (g) => g.name, empty });
  const show = ({ groups, count: total }) => list.showPage(groups, total);
  return view.poll({ resource: "groups", parameters: () => ({ ...list.query(), topic }), show }, list.element);
}
