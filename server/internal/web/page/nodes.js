// The pages of the nodes and of the standbys.

import { badge, bar, card, code, command, el, emptyState, facts, heading, quiet } from "./dom.js";
import { bytes, duration, exact, moment, number } from "./format.js";
import { bestStatus, fromHealth, health, leader } from "./health.js";
import { table } from "./table.js";

// longStandbyLag is the lag, in seconds, at which zue-client doctor reports a standby that is missing only a few records.
const longStandbyLag = 60;

const nodeName = (n) => [el("b", {}, n.node), " ", quiet(n.address)];

// replicaOf returns what the leader knows about a node. While a node joins again, the leader also lists its former identity.
function replicaOf({ node }) {
  const replicas = (leader()?.status.cluster.replicas ?? []).filter((r) => r.node === node);
  return replicas.sort((a, b) => a.last_contact_ms - b.last_contact_ms)[0];
}

/** @type {(node: {node: number}) => boolean} */
const keepsUp = (node) => replicaOf(node)?.in_sync && (replicaOf(node).lag_seconds ?? 0) < longStandbyLag;

function nodeState(n) {
  if (health.failure) return badge("idle", "unknown");
  if (!n.status) return badge("bad", "unreachable", n.error);
  if (n.status.failed) return badge("bad", "failed", n.status.failed);
  if (n.status.cluster.damaged > 0) return badge("bad", "damaged");
  if (!leader()) return badge("warn", n.status.cluster.leader ? "leader unreachable" : "no leader");
  return n === leader() || keepsUp(n) ? badge("good", "in sync") : badge("warn", "behind");
}

export function nodesView(view) {
  const figure = (title, cell) => ({ title, numeric: true, cell: (n) => n.status && cell(n.status, n) });
  const columns = [
    { title: "Node", cell: nodeName },
    { title: "Status", cell: nodeState },
    { title: "Role", cell: ({ status }) => (status?.role === "standalone" ? "single server" : status?.role) },
    figure("Lag", (_, n) => lag(n)),
    figure("Records", (s) => number(s.committed_offset)),
    figure("On disk", (s) => !s.restricted && bytes(s.file_bytes)),
    figure("Free disk", ({ host }) => host.free_bytes > 0 && [diskBar(host), " ", bytes(host.free_bytes)]),
    figure("Clients", (s) => !s.restricted && number(s.connections)),
    figure("Version", (s) => s.version),
    figure("Uptime", (s) => duration(s.uptime_seconds)),
  ];
  const render = ({ nodes }) => [clusterFacts(bestStatus()), el("section", { id: "nodes" }, table(columns, nodes, { key: (n) => n.node }))];
  return [heading("Nodes", { about: "Every node has a copy of the whole log. The leader accepts the appends." }), fromHealth(view, render)];
}

function clusterFacts({ cluster, sync, format_level, security }) {
  return facts({
    "Cluster id": cluster.id ? code(cluster.id) : "none yet",
    Leader: cluster.leader ? `node ${cluster.leader}` : badge("bad", "none"),
    Term: cluster.term,
    Quorum: `${cluster.quorum} of ${cluster.voters?.length ?? 0}`,
    "Disk sync": sync,
    TLS: security.tls,
    "Format level": format_level,
  });
}

function diskBar({ free_bytes, disk_bytes }) {
  const used = 1 - free_bytes / disk_bytes;
  return el("span", { class: "gauge", title: `${Math.round(100 * used)} % used` }, bar(used, used > 0.9 ? "bad" : "info"));
}

function lag(node) {
  if (!leader() || node === leader()) return "–";
  const records = replicaOf(node)?.lag ?? null;
  return records === null ? "unknown" : number(records);
}

// standbysView shows what a promotion would lose. The lag comes from the leader, so it is known even if a standby is down.
export function standbysView(view) {
  const figure = (title, field, format) => ({ title, numeric: true, cell(n) {
    const value = replicaOf(n)?.[field];
    return value === undefined ? "unknown" : format(value);
  } });
  const isChoice = (n) => !leader() && n.node === health.cluster.newest_standby;
  const columns = [
    { title: "Standby", cell: nodeName },
    { title: "Status", cell: (n) => (!n.status && !health.failure && keepsUp(n) ? badge("good", "in sync") : nodeState(n)) },
    { title: "Log", cell: (n) => [standbyLog(n.status?.standby), isChoice(n) && [" ", badge("info", "newest")]] },
    { title: "Complete up to", cell: (n) => (n.status?.standby?.complete_up_to ? moment(n.status.standby.complete_up_to) : "unknown") },
    { title: "Records", numeric: true, cell: ({ status }) => (status && !status.standby?.kept_log ? exact(status.end_offset) : "unknown") },
    figure("Time behind", "lag_seconds", duration),
    figure("Bytes behind", "lag_bytes", bytes),
    { title: "Last contact", numeric: true, cell: lastContact },
  ];
  const render = ({ nodes }) => {
    const rows = nodes.filter((n) => bestStatus().cluster.standbys?.includes(n.node));
    if (rows.length === 0) return noStandbys(nodes);
    return [el("section", { id: "standbys" }, table(columns, rows, { key: (n) => n.node })), takingOver(rows)];
  };
  const about = "A standby keeps a copy of the log at a second site, without delaying appends.";
  return [heading("Standbys", { about }), fromHealth(view, render)];
}

// lastContact does not ask the standby, which counts from its own start, so that a stale one can seem to be the most recent.
function lastContact(node) {
  return replicaOf(node) ? `${duration(replicaOf(node).last_contact_ms / 1000)} ago` : "unknown";
}

function standbyLog(standby) {
  if (!standby) return "unknown";
  if (standby.shorter_retention) return badge("bad", "retention too short");
  if (standby.kept_log) return badge("warn", "copying again");
  return standby.complete ? badge("good", "complete") : badge("bad", "incomplete");
}

function noStandbys(nodes) {
  const next = Math.max(...nodes.map((n) => n.node)) + 1;
  return el("section", {}, emptyState("This cluster has no standby", "To survive the loss of a whole site, start a node at another one, and run ",
    code(`zue-client cluster add ${next} HOST:PORT --standby`), "."));
}

function takingOver(standbys) {
  const newest = health.cluster.nodes.find((n) => n.node === health.cluster.newest_standby);
  const warning = (n) => el("p", { class: "note" }, `Standby ${n.node} does not respond, so it may have newer records.`);
  return card("taking-over", "Moving to the second site", null,
    el("p", {}, "While both sites are running, a planned switch loses no record:"),
    command(`zue-client cluster switch ${standbys.map((n) => n.node).join(" ")}`),
    el("p", {}, "If the first site is lost, promote the standby with the newest log. The records by which it is behind are then missing:"),
    newest
      ? command(`zue-client cluster promote ${newest.node} --nodes ${newest.address || "HOST:PORT"}`)
      : el("p", { class: "note" }, "No standby is known to have a complete log. Run ", code("zue-client status"), " at the second site."),
    newest && standbys.filter((n) => !n.status).map(warning));
}
