// Keeps the state of the cluster, and shows it in the headline of all views.

import { explain, get } from "./api.js";
import { $, commas, el, link, patch } from "./dom.js";
import { count } from "./format.js";
import { forgetRates, repeat } from "./view.js";

const hour = 3600e3;

// health has the last response of v1/cluster. It sends the event "change" after each request.
export const health = Object.assign(new EventTarget(), {
  cluster: null,
  failure: "", // why the last request has failed
  loginFailed: false, // the failure is that of the identity provider, so other nodes would not help
  samples: new Map(), // of each node, by its number, oldest first
  clockOffset: 0, // of the node's clock from the browser's, in milliseconds
});

export const mayMonitor = () => !health.cluster.nodes.some((n) => n.status?.restricted);

export const serverNow = () => Date.now() + health.clockOffset;

// A node that is cut off may still believe that it leads, but in an earlier term.
export const leader = () =>
  health.cluster.nodes.filter((n) => n.status?.cluster?.leader === n.node).sort((a, b) => b.status.cluster.term - a.status.cluster.term)[0];

// bestStatus returns the status of the leader, or else that of any node.
export const bestStatus = () => (leader() ?? health.cluster.nodes.find((n) => n.status)).status;

// onHealth calls show with the state of the cluster as soon as it is known, and after each request for it.
export function onHealth(view, show) {
  const showIfKnown = () => health.cluster && show(health.cluster);
  health.addEventListener("change", showIfKnown, { signal: view.signal });
  showIfKnown();
}

// fromHealth returns an element whose content render derives from the state of the cluster. It is marked while that state is old.
export function fromHealth(view, render) {
  const element = el("div");
  onHealth(view, (cluster) => {
    patch(element, render(cluster));
    element.classList.toggle("stale", health.failure !== "");
  });
  return element;
}

// ratesAreCurrent is false without a response from the leader, because a node that is cut off measures 0 while the cluster may be busy.
export const ratesAreCurrent = () => !health.failure && (!health.cluster || (!health.cluster.refusing && leader() !== undefined));

export function rate(value, format) {
  return el("span", { class: "rate" }, value !== null && ratesAreCurrent() ? format(value) : "unknown");
}

export function watchHealth() {
  repeat(update, new AbortController().signal);
}

async function update(signal) {
  try {
    const cluster = await get("cluster", { since_ms: oldestLastSample() }, signal);
    Object.assign(health, { cluster, failure: "", clockOffset: cluster.now_ms - Date.now() });
    addSamples(cluster);
    showUser(cluster);
  } catch (error) {
    if (signal.aborted) return;
    health.failure = explain(error);
    health.loginFailed = error.status === 401;
  }
  if (!ratesAreCurrent()) forgetRates(document);
  showHeadline();
  health.dispatchEvent(new Event("change"));
}

function oldestLastSample() {
  const reachable = health.cluster?.nodes.filter((n) => n.status) ?? [];
  const times = reachable.map((n) => health.samples.get(n.node).at(-1)?.time_ms ?? 0);
  return times.length ? Math.min(...times) : 0;
}

function addSamples(cluster) {
  for (const { node, samples } of cluster.nodes) {
    const known = health.samples.get(node) ?? [];
    const added = (samples ?? []).filter((s) => s.time_ms > (known.at(-1)?.time_ms ?? 0));
    health.samples.set(node, [...known, ...added].filter((s) => s.time_ms > cluster.now_ms - hour));
  }
}

// showUser also tells the style sheet what the user may do, so that it hides all other links and buttons.
function showUser({ user, read_only, permissions }) {
  patch($("#user"), [user, read_only && "read-only"].filter(Boolean).join(" · "));
  document.body.classList.toggle("writable", !read_only);
  document.body.dataset.may = Object.keys(permissions).filter((name) => permissions[name]).join(" ");
}

function showHeadline() {
  const { text, level } = headline();
  $("#headline").className = level;
  patch($("#headline"), level === "alarm" ? text : el("a", { href: "#/", class: `badge ${level}` }, text));
  showTitle();
}

// showTitle names the view in the browser's tab, with a mark while the cluster needs attention.
export function showTitle() {
  const mark = $("#headline").matches(".bad, .alarm") ? "(!) " : "";
  document.title = `${mark}${$("h1").textContent} · Zue`;
}

/**
 * otherConsoles links to the current view on the nodes that were running when this one last responded.
 * @returns {Array | false}
 */
function otherConsoles() {
  const { nodes = [], served_by } = health.cluster ?? {};
  const urlOf = ({ address }) => `${location.protocol}//${address}/${location.hash}`;
  const others = nodes.filter((n) => n.node !== served_by && n.status && n.address && URL.canParse(urlOf(n)));
  const links = others.map((n) => link(urlOf(n), el("u", {}, `node ${n.node}`)));
  return links.length > 0 && [". Open the console of ", commas(links), "."];
}

function headline() {
  if (health.failure) return { level: "alarm", text: [`No current data: ${health.failure}`, !health.loginFailed && otherConsoles()] };
  const { refusing, nodes, problems } = health.cluster;
  if (refusing) return { level: "alarm", text: `Appends are refused: ${refusing}` };

  const up = nodes.filter((n) => n.status).length;
  let text = `${up} of ${nodes.length} nodes reachable`;
  if (up === nodes.length && mayMonitor() && problems.length === 0) text = `${up} of ${up} nodes healthy`;
  if (nodes.length === 1) text = "One server";
  const calm = mayMonitor() ? "good" : "idle"; // other users get no findings
  if (problems.length === 0) return { level: up === nodes.length ? calm : "bad", text };
  return { level: problems.some((p) => p.urgent) ? "bad" : "warn", text: `${text}, ${count(problems.length, "warning")}` };
}
