// The connections of all nodes.

import { get } from "./api.js";
import { el, heading, patch, quiet } from "./dom.js";
import { bytesPerSecond, duration, exact } from "./format.js";
import { rate, serverNow } from "./health.js";
import { List, numeric } from "./table.js";

// averagingPeriod is the time over which the console computes the rates of a connection.
const averagingPeriod = 10e3;

const keyOf = (c) => `${c.node} ${c.address} ${c.connected}`;

// clientRates returns a function like get, whose result has the connections of all nodes in one list, with their current rates in the
// fields in and out. The API has only counters and lifetime averages, so the function compares each response with an earlier one.
export function clientRates() {
  let history = [];
  return async (resource, parameters, signal) => {
    const { nodes } = await get(resource, parameters, signal);
    const now = performance.now();
    history = history.filter((snapshot) => now - snapshot.time <= averagingPeriod);
    const clients = nodes.flatMap(({ node, clients: own }) => own.map((client) => ({ ...client, node })));
    for (const client of clients) {
      const earlier = history.find((snapshot) => now - snapshot.time > 1000 && snapshot.clients.has(keyOf(client)));
      const growth = (field) => ((client[field] - earlier.clients.get(keyOf(client))[field]) * 1000) / (now - earlier.time);
      client.in = earlier ? growth("bytes_in") : client.bytes_in_per_second;
      client.out = earlier ? growth("bytes_out") : client.bytes_out_per_second;
      client.age = Math.max(serverNow() - Date.parse(client.connected), 0) / 1000;
      client.hasCurrentRates = Boolean(earlier) || client.age * 1000 <= averagingPeriod;
    }
    history.push({ time: now, clients: new Map(clients.map((client) => [keyOf(client), client])) });
    return { nodes, clients };
  };
}

const text = (title, field) => ({ title, field, cell: (c) => c[field] || quiet("–") });

export const isBrowser = (client) => client.software?.startsWith("Mozilla/");

function software(client) {
  return isBrowser(client) ? el("span", { title: client.software }, "a web browser") : client.software || quiet("–");
}

/** @type {(title: string, field: string) => object} */
const rateColumn = (title, field) => ({ ...numeric(title, field), cell: (c) => rate(c.hasCurrentRates ? c[field] : null, bytesPerSecond) });

const columns = [
  { title: "Client id", field: "client_id", cell: (c) => c.client_id || quiet("unnamed") },
  { title: "User", field: "user", cell: (c) => (c.user.startsWith("@") ? el("span", { title: c.user }, "an admin key") : c.user || quiet("–")) },
  text("Address", "address"),
  text("Protocol", "protocol"),
  { ...text("Software", "software"), cell: software },
  numeric("Node", "node"),
  numeric("Connected", "age", duration),
  rateColumn("In", "in"),
  rateColumn("Out", "out"),
];

export function clientsView(view) {
  const searched = (c) => [c.client_id, c.user, c.address, c.protocol, c.software].join(" ");
  const list = new List(view, { noun: "connection", columns, key: keyOf, text: searched, order: { sort: "in", descending: "true" } });
  const notes = el("div");
  const note = ({ node, error, total, clients }) => {
    if (error) return el("p", { class: "note" }, `The connections of node ${node} are missing: ${error}`);
    return total > clients.length && el("p", { class: "note" }, `Node ${node} has ${exact(total)} connections, and lists only the busiest.`);
  };
  const show = ({ nodes, clients }) => {
    patch(notes, nodes.map(note));
    list.showAll(clients.map((client) => ({ client_id: "", user: "", protocol: "", software: "", ...client })));
  };
  return [
    heading("Clients", { about: "The connections to all nodes. Each client chooses its own id and software name." }),
    view.poll({ resource: "cluster/clients", read: clientRates(), show }, notes, el("section", {}, list.element)),
  ];
}
