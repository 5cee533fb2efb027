// The list of groups.

import { el, link } from "./dom.js";
import { List, numeric } from "./table.js";
import { topicLink } from "./topics.js";
import { address } from "./view.js";

const columns = [
  { title: "Group", field: "name", cell: (g) => link(address(["groups", g.name]), g.name) },
  { title: "Type", cell: (g) => g.type },
  { title: "State", cell: (g) => g.state },
  { title: "Topics", cell: (g) => g.topics.map((name, i) => [i > 0 && ", ", topicLink(name)]) },
  numeric("Members", "members"),
  numeric("Lag", "lag"),
];

export function groupsView(view) {
  return [el("h1", {}, "Groups"), el("section", {}, groupList(view))];
}

// groupList lists all groups, or the groups with offsets in a topic.
export function groupList(view, topic) {
  const list = new List(view, { noun: "group", columns, key: (g) => g.name });
  const show = ({ groups, count }) => list.showPage(groups, count);
  return view.poll({ resource: "groups", parameters: () => ({ ...list.query(), topic }), show }, list.element);
}
