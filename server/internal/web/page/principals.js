// What users and roles have in common: how they are loaded and changed, and their ACLs.

import { change, checkedPath, get, Problem } from "./api.js";
import { $, badge, button, card, code, el, emptyState, patch, quiet, rowButton, template } from "./dom.js";
import { checkbox, checkedValues, openConfirmation, openForm } from "./form.js";
import { count } from "./format.js";
import { health } from "./health.js";
import { basicAuthorization, passwordUser } from "./login.js";
import { table } from "./table.js";
import { address, go, notify } from "./view.js";

// passwordLifetime is how long the console remembers a confirmed password. It is only in memory, so a reload forgets it too.
const passwordLifetime = 5 * 60e3;
const maxACLRows = 1000;

const permissionsOf = {
  topic: ["read", "write", "describe", "create", "delete", "alter", "describe-configs", "alter-configs", "admin"],
  group: ["read", "describe", "delete", "describe-configs", "alter-configs", "admin"],
  transaction: ["write", "describe", "admin"],
  subject: ["read", "write", "describe", "describe-configs", "alter-configs", "admin"],
  cluster: ["describe", "create", "alter", "describe-configs", "alter-configs", "idempotent-write", "admin"],
};

export const builtInRoles = new Map([
  ["zue-admin", "Administrators may do everything, whatever the ACLs say."],
  ["zue-monitor", "Monitors may see the metrics and the whole status of the cluster."],
]);

// getAll is like get for "users" or "roles", but returns the elements of all pages.
export async function getAll(resource, _, signal) {
  const all = [];
  let after;
  do {
    const page = await get(resource, { after }, signal);
    all.push(...page[resource]);
    after = page.next;
  } while (after);
  return all;
}

/**
 * refuseExisting throws a Problem if a user or role exists. The server would add to it, because it lets clients repeat a request.
 * @param {import("./view.js").View} view
 * @param {"user" | "role"} noun
 * @param {string} name
 */
export async function refuseExisting(view, noun, name) {
  if (!health.cluster.permissions.see_users) throw new Problem({ detail: `you may not see whether this ${noun} exists: use zue-client` });
  const exists = (await getAll(noun + "s", {}, view.signal)).some((principal) => principal.name === name);
  if (exists) throw new Problem({ detail: `this ${noun} already exists: choose another name, or change ${name} on its own page` });
}

export function noUsers() {
  return emptyState("This cluster has no users, so every client may do everything", "To require authentication, add the first user with ",
    code("zue-client user add root --key-file KEY"), ". KEY is the cluster's secret, or the file admin.key in a data directory. ",
    "Roles, quotas and the audit log also begin with that user.");
}

let confirmed = { authorization: null, until: 0 };

// openUserForm is like openForm, for changes of users, roles and tokens. submit also gets a function like change.
//
// The server does not let the token of a login with a password make these changes, so that a stolen token cannot create lasting
// credentials. The form therefore asks for the password again, unless the user has just confirmed it.
export function openUserForm(id, submit) {
  const needsPassword = () => passwordUser() !== undefined && !form.elements.ownPassword && !rememberedAuthorization();
  const askForPassword = () => $(".problem", form).before(template("reauthentication"));
  const form = openForm(id, (fields) => {
    if (needsPassword()) {
      askForPassword();
      throw new Problem({ detail: "your confirmation has expired while this dialog was open: enter your password" });
    }
    const typed = fields.ownPassword && basicAuthorization(passwordUser(), fields.ownPassword.value);
    return submit(fields, async (method, resource, body) => {
      const result = await change(method, resource, body, typed ?? rememberedAuthorization());
      if (typed) rememberPassword(typed);
      return result;
    });
  });
  if (needsPassword()) askForPassword();
  return form;
}

function rememberPassword(authorization) {
  const own = { authorization, until: Date.now() + passwordLifetime };
  confirmed = own;
  setTimeout(() => (own.authorization = null), passwordLifetime);
}

// rememberedAuthorization also checks the clock, because timers stop while a computer sleeps.
const rememberedAuthorization = () => (Date.now() < confirmed.until ? confirmed.authorization : null);

// confirmUserChange asks before it sends a request, which has a method, the names of its path and a body, and then reports done.
export function confirmUserChange(view, question, [method, names, body], done) {
  openConfirmation({ ...question, open: openUserForm }, async (_, send) => {
    await send(method, checkedPath(...names), body);
    if (question.leadsTo) go(question.leadsTo);
    notify(done);
    view.refresh();
  });
}

export const aclText = ({ permission, on, deny, host }) => `${deny ? "deny " : ""}${permission} on ${on}${host ? " from " + host : ""}`;

// aclSummary shows the first ACLs of a user or role in a list.
export function aclSummary(acls) {
  const shown = 3;
  if (acls.length === 0) return quiet("none");
  return [acls.slice(0, shown).map((acl) => el("div", {}, aclText(acl))), acls.length > shown && quiet(`and ${acls.length - shown} more`)];
}

// roleSummary shows what a role allows. A built-in role can have ACLs too.
export function roleSummary({ name, acls }) {
  if (!builtInRoles.has(name)) return aclSummary(acls);
  return [quiet(builtInRoles.get(name)), acls.length > 0 && aclSummary(acls)];
}

// resource shows the type and the name in an ACL's pattern, which has no type if it is for topics.
function resource({ on }) {
  const [, type = "topic", name] = on.match(/^(?:([^:]*):)?(.*)$/s);
  return type === "cluster" ? "the cluster" : [quiet(type), " ", code(name)];
}

// aclCard lists the ACLs of a user or role. kind is "User" or "Role".
export function aclCard(view, kind, { name, acls, may_change }) {
  const remove = (acl) => {
    const effect = acl.deny ? "What this ACL denies may then be allowed by other ACLs." : "Clients that rely on it are refused from then on.";
    const question = { title: "Remove an ACL", consequence: ["This removes ", code(aclText(acl)), ` from ${name}. ${effect}`], action: "Remove" };
    confirmUserChange(view, question, ["POST", ["acls", "delete"], { principal: `${kind}:${name}`, acls: [acl] }], "Removed the ACL.");
  };
  const columns = [
    { title: "Resource", cell: resource },
    { title: "Permission", cell: (acl) => acl.permission },
    { title: "Effect", cell: (acl) => (acl.deny ? badge("bad", "deny") : badge("good", "allow")) },
    { title: "From", cell: (acl) => acl.host || quiet("anywhere") },
    { title: "", numeric: true, cell: (acl) => may_change && rowButton("Remove", aclText(acl), () => remove(acl)) },
  ];
  return card("acls", "ACLs", may_change && button("Add an ACL", () => openGrant(view, kind, name), "small change"),
    acls.length > 0 ? table(columns, acls.slice(0, maxACLRows), { key: aclText }) : el("p", { class: "quiet" }, `${name} has no ACLs of its own.`),
    acls.length > maxACLRows && el("p", {}, `zue-client ${kind.toLowerCase()} list shows ${count(acls.length - maxACLRows, "further ACL")}.`));
}

// openGrant adds ACLs to a user or role. Without a name, it asks for one.
export function openGrant(view, kind, name) {
  const createsRole = kind === "Role" && !name;
  const form = openUserForm("grant-form", async (fields, send) => {
    const type = fields.type.value;
    const on = type === "cluster" ? "cluster:kafka-cluster" : `${type}:${fields.pattern.value.trim()}`;
    const common = { on, deny: fields.effect.value === "deny", host: fields.host.value.trim() || undefined };
    const acls = checkedValues(form).map((permission) => ({ permission, ...common }));
    if (acls.length === 0) throw new Problem({ detail: "choose at least one permission" });
    const principal = name ?? fields.principal.value.trim();
    if (createsRole) await refuseExisting(view, "role", principal);
    await send("POST", "acls", { principal: `${kind}:${principal}`, acls });
    go(address([kind === "User" ? "users" : "roles", principal]));
    notify(`Added ${count(acls.length, "ACL")}.`);
  });
  const { type, pattern, principal } = form.elements;
  $(".subject", form).textContent = kind === "Role" || name ? kind : "User, * for all users, or oidc:NAME for single sign-on";
  if (createsRole) $("h2", form).textContent = "Create a role with its first ACL";
  Object.assign(principal, { value: name ?? "", readOnly: name !== undefined });
  type.onchange = () => {
    pattern.disabled = type.value === "cluster";
    $(".choices", form).replaceChildren(...permissionsOf[type.value].map((permission) => checkbox(permission)));
  };
  type.onchange();
  (name ? pattern : principal).focus();
}

// openAssign gives a user a role. One of the two is given, and the form asks for the other.
export function openAssign(view, given) {
  const form = openUserForm("assign-form", async ({ user, role }, send) => {
    // The server would create a mistyped role, without any ACLs.
    const exists = (await getAll("roles", {}, view.signal)).some(({ name }) => name === role.value.trim());
    if (!exists) throw new Problem({ detail: `there is no role "${role.value.trim()}": create it on the Roles page` });
    await send("POST", checkedPath("users", user.value.trim(), "roles"), { role: role.value.trim() });
    notify(`Assigned the role ${role.value.trim()} to ${user.value.trim()}.`);
    view.refresh();
  });
  for (const [name, value] of Object.entries(given)) Object.assign(form.elements[name], { value, readOnly: true });
  $("input:not([readonly])", form).focus();
  const suggest = (roles) => {
    patch($("datalist", form), roles.filter((role) => role.may_change).map((role) => el("option", {}, role.name)));
  };
  getAll("roles", {}, view.signal).then(suggest, () => {}); // the form works without suggestions
}

export function confirmUnassign(view, user, role) {
  const question = { title: "Unassign a role", consequence: `The user ${user} loses the role ${role}, with all its ACLs.`, action: "Unassign" };
  confirmUserChange(view, question, ["DELETE", ["users", user, "roles", role]], `Took the role ${role} from ${user}.`);
}
