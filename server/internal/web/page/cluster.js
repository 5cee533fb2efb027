// The view of the cluster: warnings, nodes, standbys, charts, the bucket and transactions.

import { chart } from "./chart.js";
import { el, patch, quiet } from "./dom.js";
import { bytes, duration, latency, number } from "./format.js";
import { health, mayMonitor } from "./health.js";
import { table } from "./table.js";

export function clusterView(view) {
  const content = el("div");
  const show = () => {
    if (!health.cluster) return;
    patch(content, warnings(health.cluster), nodes(health.cluster), standbys(health.cluster), charts(),
      bucket(health.cluster), transactions(health.cluster));
    content.classList.toggle("stale", health.failure !== "");
  };
  health.addEventListener("change", show, { signal: view.signal });
  show();
  return [el("h1", {}, "Cluster"), content];
}

const section = (id, title, content) => el("section", { id, "data-key": id }, el("h2", {}, title), content);

function warnings(cluster) {
  return cluster.warnings?.length > 0 && section("warnings", "Warnings", cluster.warnings.map((text) => el("p", {}, text)));
}

const leaderOf = (cluster) => cluster.nodes.find((n) => n.status?.cluster?.leader === n.node);

function nodes(cluster) {
  const leader = leaderOf(cluster);
  const figure = (title, cell) => ({ title, numeric: true, cell: (n) => n.status && cell(n.status, n) });
  const columns = [
    { title: "Node", cell: (n) => [el("b", {}, n.node), " ", quiet(n.address)] },
    { title: "Role", cell: role },
    figure("Lag", (_, n) => lag(n, leader)),
    figure("Records", (s) => number(s.committed_offset)),
    figure("On disk", (s) => !s.restricted && bytes(s.file_bytes)),
    figure("Free disk", (s) => s.host.free_bytes > 0 && bytes(s.host.free_bytes)),
    figure("Clients", (s) => !s.restricted && number(s.connections)),
    figure("Version", (s) => s.version),
    figure("Uptime", (s) => duration(s.uptime_seconds)),
  ];
  return section("nodes", "Nodes", table(columns, cluster.nodes));
}

function role({ status }) {
  if (!status) return el("span", { class: "bad" }, "unreachable");
  return status.role === "standalone" ? "single server" : status.role;
}

function lag(node, leader) {
  if (!leader || node === leader) return "–";
  const replica = leader.status.cluster.replicas?.find((r) => r.node === node.node);
  if (!replica || replica.lag === null) return "unknown";
  return el("span", { class: !replica.in_sync && "bad" }, number(replica.lag));
}

// standbys shows what a promotion would lose. The lag comes from the leader, so it is known even if a standby is down.
function standbys(cluster) {
  const known = (leaderOf(cluster) ?? cluster.nodes.find((n) => n.status))?.status.cluster;
  const rows = cluster.nodes.filter((n) => known?.standbys?.includes(n.node));
  const figure = (title, field, format) => ({ title, numeric: true, cell(n) {
    // While a standby joins again, the leader also lists its former identity.
    const [replica] = (known.replicas ?? []).filter((r) => r.node === n.node)
      .sort((a, b) => a.last_contact_ms - b.last_contact_ms);
    const value = replica?.[field];
    return el("span", { class: !replica?.in_sync && "bad" }, value === undefined ? "unknown" : format(value));
  } });
  const columns = [
    { title: "Standby", cell: (n) => [el("b", {}, n.node), " ", quiet(n.address)] },
    figure("Time behind", "lag_seconds", duration),
    figure("Bytes behind", "lag_bytes", bytes),
    figure("Last contact", "last_contact_ms", (ms) => `${duration(ms / 1000)} ago`),
    { title: "Log", cell: (n) => standbyLog(n.status?.standby) },
  ];
  return rows.length > 0 && section("standbys", "Standbys", table(columns, rows));
}

function standbyLog(standby) {
  if (!standby) return "unknown";
  if (standby.kept_log) return el("span", { class: "bad" }, "copying again");
  return standby.complete ? "complete" : el("span", { class: "bad" }, "incomplete");
}

// leaderSamples returns the samples of the node that led at each time. The other nodes report 0, each at its own times.
export function leaderSamples(samplesByNode) {
  const near = 12e3; // a little more than the time between two samples of a node
  const all = samplesByNode.flat().sort((a, b) => a.time_ms - b.time_ms);
  const busy = all.filter((s) => s.records_per_second > 0);
  return all.filter((s) => s.records_per_second > 0 || !busy.some((b) => Math.abs(b.time_ms - s.time_ms) < near));
}

function charts() {
  if (!mayMonitor()) return el("p", { class: "quiet" }, "To see warnings, disks and charts, you need the role zue-monitor.");
  const shared = { points: leaderSamples([...health.samples.values()]), now: Date.now() + health.clockOffset };
  if (health.cluster.refusing) shared.instead = "refused";
  if (health.failure) shared.instead = "unknown";
  const quantiles = [{ label: "median", field: "p50_us" }, { label: "p99", field: "p99_us" }];
  return section("charts", "Appends", el("div", { class: "charts" },
    chart({ ...shared, title: "Records per second", format: number, lines: [{ field: "records_per_second" }] }),
    chart({ ...shared, title: "Bytes per second", format: bytes, lines: [{ field: "bytes_per_second" }] }),
    chart({ ...shared, title: "Latency", format: latency, lines: quantiles })));
}

// bucket shows the state of backups and tiered storage, as reported by the leader, the only node that uploads.
function bucket(cluster) {
  const upload = cluster.nodes.map((n) => n.status?.bucket).find((b) => b?.uploading);
  const age = (time) => (time ? `${duration(Math.max(cluster.now_ms - Date.parse(time), 0) / 1000)} ago` : "–");
  const columns = [
    { title: "Location", cell: (b) => b.location },
    { title: "Upload lag", numeric: true, cell: (b) => el("span", { class: b.lag_seconds > b.interval_seconds && "bad" }, duration(b.lag_seconds)) },
    { title: "Oldest base backup", numeric: true, cell: (b) => age(b.oldest_base_backup) },
    { title: "Newest base backup", numeric: true, cell: (b) => age(b.newest_base_backup) },
    { title: "Stored", numeric: true, cell: (b) => (b.newest_base_backup ? bytes(b.stored_bytes) : "–") },
  ];
  if (upload?.tier?.objects || upload?.tier?.backlog_bytes) {
    columns.push(
      { title: "Tiered", numeric: true, cell: (b) => bytes(b.tier.bytes) },
      { title: "Tiering backlog", numeric: true, cell: (b) => bytes(b.tier.backlog_bytes) });
  }
  return upload && section("bucket", "Bucket", table(columns, [upload]));
}

const transactionColumns = [
  { title: "Oldest open transaction", cell: ({ oldest }) => oldest?.id || quiet(oldest ? "see zue-client transaction list" : "none") },
  { title: "Age", numeric: true, cell: ({ oldest }) => (oldest ? duration(oldest.age_seconds) : "–") },
  { title: "Timeout", numeric: true, cell: ({ oldest }) => (oldest ? duration(oldest.timeout_seconds) : "–") },
  { title: "Open", numeric: true, cell: (t) => number(t.open) },
  { title: "Committed", numeric: true, cell: (t) => number(t.commits) },
  { title: "Aborted", numeric: true, cell: (t) => number(t.aborts) },
  { title: "Timed out", numeric: true, cell: (t) => number(t.timeouts) },
];

// transactions shows the counts of the leader. The other nodes have none.
function transactions(cluster) {
  const counts = cluster.nodes.map((n) => n.status?.transactions).find((t) => t?.ids > 0);
  return counts && section("transactions", "Transactions", table(transactionColumns, [counts]));
}
