// The router: opens the view that the URL's fragment names.

import { clusterView } from "./cluster.js";
import { $, el, link } from "./dom.js";
import { groupView } from "./group.js";
import { groupsView } from "./groups.js";
import { showTitle, watchHealth } from "./health.js";
import { authorizedFetch, finishLogin, loggedIn, logOut } from "./login.js";
import { subjectView } from "./subject.js";
import { schemaView, subjectsView } from "./subjects.js";
import { topicView } from "./topic.js";
import { topicsView } from "./topics.js";
import { usersView } from "./users.js";
import { notify, View } from "./view.js";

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
  switch (section) {
    case "":
      return clusterView(view);
    case "topics":
      return name === undefined ? topicsView(view) : topicView(view, name, tab);
    case "groups":
      return name === undefined ? groupsView(view) : groupView(view, name, tab);
    case "subjects":
      return name ? subjectView(view, name) : subjectsView(view);
    case "schemas":
      return name ? schemaView(view, name) : subjectsView(view);
    case "users":
      return usersView(view);
    default:
      return [el("h1", {}, "Not found"), el("p", {}, "The console has no page at this address. ", link("#/", "Go to the cluster."))];
  }
}

function route() {
  const { names, parameters } = parseAddress();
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

  for (const item of document.querySelectorAll("header nav a")) item.ariaCurrent = item.hash === "#/" + names[0] ? "page" : null;
  showTitle();
  $("h1").tabIndex = -1;
  $("h1").focus();
  scrollTo(0, 0);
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
watchHealth();
route();
