// The list of users, with their permissions and tokens.

import { el, quiet } from "./dom.js";
import { time } from "./format.js";
import { health } from "./health.js";
import { List } from "./table.js";

const lines = (items, line) => (items?.length ? items.map((item) => el("div", {}, line(item))) : quiet("none"));

const acl = ({ permission, on, deny, host }) => [deny && el("b", {}, "deny "), permission, " on ", el("code", {}, on), host && ` from ${host}`];

function token({ id, label, created, expires }) {
  const expired = expires !== null && new Date(expires) <= Date.now() + health.clockOffset;
  const lifetime = `created ${time(created)}, ${expires ? "expires " + time(expires) : "never expires"}`;
  return [el("code", {}, id), " ", label, expired && el("b", { class: "bad" }, " expired"), el("div", { class: "quiet" }, lifetime)];
}

const columns = [
  { title: "User", field: "name", cell: (user) => el("b", {}, user.name) },
  { title: "Roles", cell: (user) => lines(user.roles, (role) => role) },
  { title: "Permissions", cell: (user) => lines(user.acls, acl) },
  { title: "Tokens", cell: (user) => lines(user.tokens, token) },
];

export function usersView(view) {
  const text = (user) => [user.name, ...user.roles, ...user.acls.map((a) => `${a.permission} on ${a.on}`)].join("\n");
  const list = new List(view, { noun: "user", columns, key: (user) => user.name, text });
  const hint = el("p", { class: "quiet" }, "Seeing other users needs the describe permission on the cluster. To change users or permissions, use zue-client.");
  const more = el("p", { hidden: true }, "These are only the first users. To see all, run zue-client user list.");
  const show = ({ users, next }) => {
    list.showAll(users);
    more.hidden = !next;
  };
  return [
    el("h1", {}, "Users"),
    view.poll({ resource: "users", show }, el("section", { id: "users" }, list.element), more, hint),
  ];
}
