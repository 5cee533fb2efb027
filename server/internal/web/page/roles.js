// The list of roles, and the view of one role with its ACLs and users.

import { button, card, commas, el, emptyState, heading, link, patch, quiet, rowButton } from "./dom.js";
import { fromHealth } from "./health.js";
import {
  aclCard, aclText, builtInRoles, confirmUnassign, confirmUserChange, getAll, noUsers, openAssign, openGrant, roleSummary,
} from "./principals.js";
import { List, table } from "./table.js";
import { roleLink, userLink } from "./users.js";

const maxUserRows = 1000;

function usersOf({ name, users }) {
  const shown = 5;
  if (!users?.length) return quiet(name.startsWith("oidc:") ? "from the identity provider" : "none");
  const hidden = el("span", { class: "quiet", "data-without": "see_users" }, " (others are hidden)");
  return [commas(users.slice(0, shown).map(userLink)), users.length > shown && quiet(` and ${users.length - shown} more`), hidden];
}

const columns = [
  { title: "Role", field: "name", cell: (role) => roleLink(role.name) },
  { title: "ACLs", cell: roleSummary },
  { title: "Users", cell: usersOf },
];

export function rolesView(view) {
  const text = (role) => [role.name, ...(role.users ?? []), ...role.acls.map(aclText)].join("\n");
  const list = new List(view, { noun: "role", columns, key: (role) => role.name, text });
  const show = (roles) => list.showAll(roles);
  const create = el("div", { class: "change", "data-needs": "change_users" }, button("Create a role", () => openGrant(view, "Role"), "primary"));
  return [
    heading("Roles", { about: "A role is a named set of ACLs for several users. It exists while it has an ACL or a user." }, create),
    view.poll({ resource: "roles", read: getAll, show }, el("section", {}, list.element)),
    el("p", { class: "quiet", "data-without": "see_users" }, "To see all roles, you need the describe permission on the cluster."),
    fromHealth(view, ({ user }) => !user && el("section", {}, noUsers())),
  ];
}

export function roleView(view, name) {
  const [actions, content] = [el("div", { class: "actions change" }), el("div")];
  const isBuiltIn = builtInRoles.has(name);
  const show = (roles) => {
    const role = roles.find((r) => r.name === name);
    patch(actions, role?.may_change && !isBuiltIn && button("Delete", () => confirmDelete(view, name)));
    if (!role) return patch(content, missing());
    patch(content, (name !== "zue-admin" || role.acls.length > 0) && aclCard(view, "Role", role), usersCard(view, role));
  };
  return [
    heading(name, { parent: link("#/roles", "Roles"), about: builtInRoles.get(name) }, actions),
    view.poll({ resource: "roles", read: getAll, show }, content),
  ];
}

function usersCard(view, { name, users, may_change }) {
  const columns = [
    { title: "User", cell: userLink },
    { title: "", numeric: true, cell: (user) => may_change && rowButton("Unassign", user, () => confirmUnassign(view, user, name)) },
  ];
  const fromProvider = name.startsWith("oidc:");
  const none = fromProvider ? "The identity provider decides who has this role." : "No user has this role.";
  return card("users", "Users", may_change && !fromProvider && button("Assign to a user", () => openAssign(view, { role: name }), "small change"),
    users?.length > 0 ? table(columns, users.slice(0, maxUserRows), { key: String }) : el("p", { class: "quiet" }, none),
    el("p", { class: "quiet", "data-without": "see_users" }, "Other users are hidden without the describe permission on the cluster."),
    users?.length > maxUserRows && el("p", {}, "To see all users of this role, run zue-client role list."));
}

function confirmDelete(view, name) {
  const consequence = ["This deletes the ACLs of ", el("b", {}, name), ", including those that deny something, and takes the role from all users."];
  const question = { title: "Delete a role", consequence, action: "Delete", name, leadsTo: "#/roles" };
  confirmUserChange(view, question, ["DELETE", ["roles", name]], `Deleted the role ${name}.`);
}

function missing() {
  return el("section", {}, emptyState("There is no such role, or you are not allowed to see it", link("#/roles", "All roles")));
}
