// The latest slow requests of all nodes.

import { badge, code, el, emptyState, heading, patch, quiet } from "./dom.js";
import { count, exact, moment, period } from "./format.js";
import { List, numeric } from "./table.js";

const meanings = {
  queue: "Waiting for memory, for a limit on concurrent requests, or behind earlier requests",
  quota: "Waiting for the user's byte rate",
  disk: "Waiting for this node's disk to write and sync",
  followers: "Waiting for the followers, after this node's own sync",
  leader: "Waiting for another node that leads, or for an election",
  bucket: "Waiting for an upload or a download",
  client: "Waiting for the client to send the request or to read the response",
  unknown: "The rest, such as computing, or reading from the disk",
};

const millis = (ms) => `${exact(Math.round(ms))} ms`;
const detail = (...content) => el("div", { class: "quiet" }, content);

function causeOf({ cause, causes_ms }) {
  const waits = Object.entries(causes_ms).filter(([, ms]) => ms >= 1).sort(([, a], [, b]) => b - a);
  const level = cause === "unknown" ? "idle" : "warn";
  return [badge(level, cause, meanings[cause]), detail(waits.map(([name, ms]) => `${name} ${millis(ms)}`).join(", "))];
}

function requestOf({ protocol, request, topic, group, traceparent }) {
  const about = [topic && `topic ${topic}`, group && `group ${group}`].filter(Boolean).join(", ");
  return [`${protocol} ${request}`, about ? detail(about) : null, traceparent && detail(code(traceparent))];
}

function clientOf({ user, address, client_id }) {
  return [user ?? quiet("no user"), detail(address), client_id && detail(client_id)];
}

const columns = [
  { title: "Time", field: "ended", descending: true, cell: (r) => moment(r.time) },
  numeric("Node", "node"),
  numeric("Took", "total_ms", millis),
  { title: "Cause", field: "cause", cell: causeOf },
  { title: "Request", field: "request", cell: requestOf },
  { title: "Client", field: "address", cell: clientOf },
];

function noteOn({ node, error, total, left_out }) {
  const note = (text) => el("p", { class: "note" }, text);
  if (error) return note(`The slow requests of node ${node} are missing: ${error}.`);
  return left_out > 0 && note(`Node ${node} has left out ${exact(left_out)} of its ${count(total, "slow request")}, because they came too fast.`);
}

export function slowView(view) {
  const text = (r) => [r.cause, r.protocol, r.request, r.topic, r.group, r.user, r.address, r.client_id, r.traceparent].join(" ");
  const key = (r) => `${r.node} ${r.time} ${r.address}`;
  const list = new List(view, { noun: "slow request", columns, key, text, order: { sort: "ended", descending: "true" } });
  const notes = el("div");
  const show = ({ nodes, requests }) => {
    const threshold = Math.max(...nodes.map((n) => n.threshold_ms));
    list.empty = emptyState("Nothing has been slow", `A request appears here if it takes ${period(threshold)} or more.`);
    patch(notes, nodes.map(noteOn));
    list.showAll(requests.map((r) => ({ ...r, ended: Date.parse(r.time) })));
  };
  return [
    heading("Slow requests", { about: "The latest ones of all nodes, and what they have waited for. The wait of a long poll does not count." }),
    view.poll({ resource: "cluster/slow-requests", show }, notes, el("section", {}, list.element)),
  ];
}
