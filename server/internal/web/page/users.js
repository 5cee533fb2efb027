// The list of users, and the view of one user with its roles, ACLs and tokens.

import { checkedPath, Problem } from "./api.js";
import { $, badge, button, card, code, command, commas, el, emptyState, heading, link, patch, quiet, rowButton } from "./dom.js";
import { openNote } from "./form.js";
import { moment } from "./format.js";
import { health, onHealth, serverNow } from "./health.js";
import { endSession, passwordUser } from "./login.js";
import {
  aclCard, aclSummary, aclText, confirmUnassign, confirmUserChange, getAll, noUsers, openAssign, openGrant, openUserForm, refuseExisting,
  roleSummary,
} from "./principals.js";
import { List, table } from "./table.js";
import { address, go, notify } from "./view.js";

export const userLink = (name) => link(address(["users", name]), name === "*" ? "* (all users)" : name);
export const roleLink = (name) => link(address(["roles", name]), name);

// hasAccount is false for the names that can have ACLs, but neither a password nor tokens.
const hasAccount = (name) => name !== "*" && !/^(oidc:|@)/.test(name);

/** @type {(name: string) => boolean} */
const maySeeTokens = (name) => health.cluster.permissions.administer || name === health.cluster.user;

/** @type {(user: {name: string, roles: string[]}) => Node | Array} */
function rolesOf({ name, roles }) {
  if (roles.length > 0) return commas(roles.map(roleLink));
  return quiet(name.startsWith("oidc:") ? "from the identity provider" : "none");
}

/** @type {(user: {name: string, tokens: object[]}) => Node | number} */
function tokenCount({ name, tokens }) {
  if (tokens.length > 0) return tokens.length;
  if (!hasAccount(name)) return quiet("–");
  if (!health.cluster) return quiet("unknown");
  return quiet(maySeeTokens(name) ? "–" : "hidden");
}

const columns = [
  { title: "User", field: "name", cell: (user) => userLink(user.name) },
  { title: "Roles", cell: rolesOf },
  { title: "ACLs", cell: (user) => aclSummary(user.acls) },
  { title: "Tokens", numeric: true, cell: tokenCount },
];

export function usersView(view) {
  const text = (user) => [user.name, ...user.roles, ...user.acls.map(aclText)].join("\n");
  const list = new List(view, { noun: "user", columns, key: (user) => user.name, text, empty: noUsers() });
  const actions = el("div", { class: "actions change", "data-needs": "change_users" },
    button("Add a user", () => openAddUser(view), "primary"), button("Add an ACL", () => openGrant(view, "User")));
  const hint = el("p", { class: "quiet", "data-without": "see_users" }, "To see other users, you need the describe permission on the cluster.");
  return [
    heading("Users", {}, actions),
    view.poll({ resource: "users", read: getAll, show: (users) => list.showAll(users) }, el("section", { id: "users" }, list.element), hint),
  ];
}

function newPassword({ password, repeated }) {
  if (password.value !== repeated.value) throw new Problem({ detail: "the two new passwords differ" });
  return password.value;
}

function openAddUser(view) {
  openUserForm("user-form", async (fields, send) => {
    const user = fields.user.value.trim();
    await refuseExisting(view, "user", user);
    await send("POST", "users", { user, password: newPassword(fields) });
    go(address(["users", user]));
    notify(`Added the user ${user}.`);
  });
}

export function userView(view, name) {
  const [actions, content] = [el("div", { class: "actions change" }), el("div")];
  let users, roles;
  const show = () => {
    if (!users || !health.cluster) return;
    const user = users.find((u) => u.name === name);
    const may = user && abilities(user, health.cluster);
    patch(actions,
      may?.changePassword && button("Change the password", () => openPassword(view, name)),
      may?.delete && button("Delete", () => confirmDelete(view, name)));
    if (!user) return patch(content, missing());
    const hidden = el("p", { class: "quiet" }, `The tokens of ${name} are hidden, because you are not an administrator.`);
    const tokens = hasAccount(name) && (maySeeTokens(name) ? tokensCard(view, user, may) : hidden);
    patch(content, name !== "*" && rolesCard(view, user, roles), aclCard(view, "User", user), tokens);
  };
  const read = (_, parameters, signal) => Promise.all(["users", "roles"].map((list) => getAll(list, parameters, signal)));
  const showUsers = (lists) => {
    [users, roles] = lists;
    show();
  };
  onHealth(view, show);
  return [heading(name, { parent: link("#/users", "Users") }, actions), view.poll({ resource: "users", read, show: showUsers }, content)];
}

// abilities returns what the console's user may do with a user. A login with a certificate cannot create credentials for itself.
function abilities({ name, may_change }, { user: self, permissions }) {
  const ownWithPassword = name === self && passwordUser() !== undefined;
  return {
    changePassword: hasAccount(name) && (may_change || ownWithPassword),
    delete: hasAccount(name) && may_change,
    createToken: permissions.administer || ownWithPassword,
  };
}

function openPassword(view, name) {
  const isOwn = name === passwordUser(); // a poll may find the session ended, and forget its user, before the response arrives
  const form = openUserForm("password-form", async (fields, send) => {
    const route = fields.keepTokens.checked ? ["password"] : ["password", "reset"];
    const result = await send("POST", checkedPath("users", name, ...route), { password: newPassword(fields) });
    const revoked = (result?.revoked_tokens ?? []).map((t) => `${t.id} of ${t.user}` + (t.label && ` (${t.label})`));
    let message = `Changed the password of ${name}.`;
    if (revoked.length > 0) message += ` Revoked these tokens: ${revoked.join(", ")}.`;
    if (result?.doubtful_tokens) message += ` Check the tokens of other users: ${name} may have created some whose creator is unknown.`;
    if (isOwn) return endSession(`${message} Log in with the new one.`);
    notify(message);
    view.refresh();
  });
  $(".subject", form).textContent = name;
}

function confirmDelete(view, name) {
  const own = name === health.cluster.user && el("b", { class: "bad" }, " This is your own user.");
  const consequence = ["This deletes ", el("b", {}, name), " with its ACLs, tokens and quotas. Its clients lose their access at once.", own];
  const question = { title: "Delete a user", consequence, action: "Delete", name, leadsTo: "#/users" };
  confirmUserChange(view, question, ["DELETE", ["users", name]], `Deleted the user ${name}.`);
}

function rolesCard(view, { name, roles, may_change }, allRoles) {
  const mayAssign = may_change && hasAccount(name);
  const none = name.startsWith("oidc:") ? `The identity provider decides which roles ${name} has.` : `${name} has no roles.`;
  const columns = [
    { title: "Role", cell: roleLink },
    { title: "ACLs", cell: (role) => roleSummary(allRoles.find((r) => r.name === role) ?? { name: role, acls: [] }) },
    { title: "", numeric: true, cell: (role) => mayAssign && rowButton("Unassign", role, () => confirmUnassign(view, name, role)) },
  ];
  return card("roles", "Roles", mayAssign && button("Assign a role", () => openAssign(view, { user: name }), "small change"),
    roles.length > 0 ? table(columns, roles, { key: String }) : el("p", { class: "quiet" }, none));
}

function tokensCard(view, { name, tokens }, may) {
  const revoke = ({ id, label }) => {
    const consequence = ["Programs that use the token ", el("b", {}, label || id), " lose their access."];
    const question = { title: "Revoke a token", consequence, action: "Revoke" };
    confirmUserChange(view, question, ["DELETE", ["users", name, "tokens", id]], "Revoked the token.");
  };
  const columns = [
    { title: "Token", cell: (t) => [t.label, " ", quiet(code(t.id))] },
    { title: "Status", cell: (t) => (t.expires && Date.parse(t.expires) <= serverNow() ? badge("bad", "expired") : badge("good", "valid")) },
    { title: "Limited to", cell: (t) => (t.roles ? commas(t.roles.map(roleLink)) : quiet("–")) },
    { title: "Created", cell: (t) => moment(t.created) },
    { title: "Expires", cell: (t) => (t.expires ? moment(t.expires) : "never") },
    { title: "", numeric: true, cell: (t) => rowButton("Revoke", t.id, () => revoke(t)) },
  ];
  return card("tokens", "Tokens", may.createToken && button("Create a token", () => openToken(view, name), "small change"),
    tokens.length > 0 ? table(columns, tokens, { key: (t) => t.id }) : el("p", { class: "quiet" }, `${name} has no tokens.`));
}

function openToken(view, name) {
  const form = openUserForm("token-form", async ({ label, days, roles }, send) => {
    const names = roles.value.split(",").map((role) => role.trim()).filter(Boolean);
    if (roles.value !== "" && names.length === 0) {
      throw new Problem({ detail: "name at least one role, or clear the field for a token without a limit" });
    }
    const { token } = await send("POST", checkedPath("users", name, "tokens"), {
      label: label.value.trim(),
      expires: days.value ? new Date(serverNow() + days.value * 86400e3).toISOString() : undefined,
      roles: names,
    });
    form.closest("dialog").close();
    openNote(el("h2", {}, "Your new token"),
      el("p", {}, "Copy the token now. The server keeps only a hash, so it cannot show the token again."), command(token));
    view.refresh();
  });
  $(".subject", form).textContent = name;
}

function missing() {
  return el("section", {}, emptyState("There is no such user, or you are not allowed to see it", link("#/users", "All users")));
}
