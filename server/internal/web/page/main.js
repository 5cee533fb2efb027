// The router: opens the view that the URL's fragment names.

import { auditView } from "./audit.js";
import { backupsView } from "./backups.js";
import { clientsView } from "./clients.js";
import { configView } from "./config.js";
import { $, el, emptyState, heading, link } from "./dom.js";
import { groupView } from "./group.js";
import { groupsView } from "./groups.js";
import { showTitle, watchHealth } from "./health.js";
import { startJumpBox } from "./jump.js";
import { authorizedFetch, finishLogin, loggedIn, logOut } from "./login.js";
import { nodesView, standbysView } from "./nodes.js";
import { overviewView } from "./overview.js";
import { quotasView } from "./quotas.js";
import { rolesView, roleView } from "./roles.js";
import { slowView } from "./slow.js";
import { subjectView } from "./subject.js";
import { schemaView, subjectsView } from "./subjects.js";
import { topicView } from "./topic.js";
import { topicsView } from "./topics.js";
import { transactionsView } from "./transactions.js";
import { usersView, userView } from "./users.js";
import { notify, View } from "./view.js";

// sections has the views by the first name of their address. A section's second view shows the item that the second name selects.
const sections = new Map([
  ["", [overviewView]],
  ["topics", [topicsView, topicView]],
  ["groups", [groupsView, groupView]],
  ["subjects", [subjectsView, subjectView]],
  ["schemas", [subjectsView, schemaView]],
  ["transactions", [transactionsView]],
  ["nodes", [nodesView]],
  ["clients", [clientsView]],
  ["slow", [slowView]],
  ["standbys", [standbysView]],
  ["backups", [backupsView]],
  ["config", [configView]],
  ["users", [usersView, userView]],
  ["roles", [rolesView, roleView]],
  ["quotas", [quotasView]],
  ["audit", [auditView, auditView]],
]);

let view;

function parseAddress() {
  const [, path, query] = location.hash.match(/^#?\/?([^?]*)(.*)$/s);
  const parameters = Object.fromEntries(new URLSearchParams(query));
  try {
    return { names: path.split("/").map(decodeURIComponent), parameters };
  } catch {
    return { names: [path], parameters }; // it has a malformed escape, and so matches no view
  }
}

function render() {
  const [section, name, tab] = view.names;
  const page = sections.get(section)?.[name === undefined ? 0 : 1] ?? notFound;
  return page(view, name, tab);
}

function notFound() {
  return [heading("Not found"), el("section", {}, emptyState("The console has no page at this address", link("#/", "Go to the overview")))];
}

function route() {
  const { names, parameters } = parseAddress();
  showMenu(false);
  if (JSON.stringify(names) === JSON.stringify(view?.names)) {
    view.update(parameters);
    return;
  }
  view?.close();
  for (const dialog of document.querySelectorAll("dialog")) dialog.remove();
  notify();
  $("#stale").hidden = true;
  view = new View(names, parameters);
  $("main").replaceChildren(...render());

  for (const item of document.querySelectorAll("#pages a")) item.ariaCurrent = item.hash === "#/" + names[0] ? "page" : null;
  showTitle();
  $("h1").tabIndex = -1;
  $("h1").focus();
  scrollTo(0, 0);
}

// showMenu shows or hides the list of pages on a narrow screen. A wide screen always has it.
function showMenu(open) {
  $("#menu").ariaExpanded = String(open);
}

function focusSearch(event) {
  const search = $("main [type=search]");
  if (event.key !== "/" || !search || event.target.closest("input, textarea, select, dialog")) return;
  event.preventDefault();
  search.focus();
}

// openWithToken follows a link to one of the server's documents. The browser itself would not send the token.
async function openWithToken(event) {
  event.preventDefault();
  const text = await authorizedFetch(event.target.href).then((response) => response.text()).catch(String);
  location.assign(URL.createObjectURL(new Blob([text], { type: "text/plain;charset=utf-8" })));
}

await finishLogin();
if (loggedIn()) {
  Object.assign($("#logout"), { hidden: false, onclick: logOut });
  for (const item of document.querySelectorAll("footer a")) item.onclick = openWithToken;
}
addEventListener("hashchange", route);
addEventListener("keydown", focusSearch);
$("#menu").onclick = () => showMenu($("#menu").ariaExpanded !== "true");
$("#pages").onclick = () => showMenu(false);
startJumpBox();
watchHealth();
route();
