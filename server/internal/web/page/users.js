// The list of users, with their permissions and tokens.

import { el, quiet } from "./dom.js";
import { time } from "./format.js";
import { health } from "./health.js";
import { List } from "./table.js";

const lines = (items, line) => (items?.length ? items.map((item) => el("div", {}, line(item))) : quiet("none"));

const grant = ({ permission, on, acl }) => [permission, " on ", el("code", {}, on), acl && quiet(" (ACL)")];

function token({ id, label, created, expires }) {
  const expired = expires !== null && new Date(expires) <= Date.now() + health.clockOffset;
  const lifetime = `created ${time(created)}, ${expires ? "expires " + time(expires) : "never expires"}`;
  return [el("code", {}, id), " ", label, expired && el("b", { class: "bad" }, " expired"), el("div", { class: "quiet" }, lifetime)];
}

const columns = [
  { title: "User", field: "name", cell: (user) => el("b", {}, user.name) },
  { title: "Permissions", cell: (user) => lines(user.grants, grant) },
  { title: "Tokens", cell: (user) => lines(user.tokens, token) },
];

export function usersView(view) {
  const text = (user) => [user.name, ...user.grants.map((g) => `${g.permission} on ${g.on}`)].join("\n");
  const list = new List(view, { noun: "user", columns, key: (user) => user.name, text });
  const hint = el("p", { class: "quiet" }, "Only administrators see other users. To change users or permissions, use zue-client.");
  return [
    el("h1", {}, "Users"),
    view.poll({ resource: "users", show: ({ users }) => list.showAll(users) }, el("section", { id: "users" }, list.element), hint),
  ];
}
