// Calls the HTTP API of the node that has served the console.

import { parseResponse } from "./json.js";
import { authorizedFetch } from "./login.js";

const readTimeout = 15e3;
const changeTimeout = 60e3;

// Problem is a failure with a message for the user. Its status is 0 if the node did not respond.
export class Problem extends Error {
  constructor({ detail, status = 0, maybe_applied = false }) {
    super(detail);
    this.status = status;
    this.maybeApplied = maybe_applied;
  }

  get temporary() {
    // 401 ends an event stream whose token has expired. The next request renews the token.
    return [0, 401, 429].includes(this.status) || this.status >= 500;
  }
}

// explain returns the message of a Problem. Any other error is a bug, and is rethrown.
export function explain(error) {
  if (!(error instanceof Problem)) throw error;
  if (!error.maybeApplied) return error.message;
  return `${error.message}\nThe change may have been applied. Check that before you try again.`;
}

// path joins names to a path of the API or of the console.
export const path = (...names) => names.map(encodeURIComponent).join("/");

// checkedPath is like path, but refuses the names that a browser would remove, because the request would then change something else.
export function checkedPath(...names) {
  const dots = names.find((name) => name === "." || name === "..");
  if (dots) throw new Problem({ detail: `a browser cannot send the name "${dots}": use zue-client` });
  return path(...names);
}

// query returns "?name=value&…", without the parameters that have no value.
export function query(parameters) {
  const pairs = Object.entries(parameters).filter(([, value]) => (value ?? "") !== "");
  return pairs.length ? "?" + new URLSearchParams(pairs) : "";
}

async function send(resource, options) {
  // fetch refuses an address that is relative to a page with a password in its address. location omits the password.
  const response = await authorizedFetch(new URL("v1/" + resource, location.href), options);
  if (response.ok && response.headers.get("Content-Type")?.startsWith("text/html")) {
    const detail = "the response is a web page instead of data: reload the console, in case a proxy wants you to log in";
    throw new Problem({ detail, maybe_applied: "method" in options });
  }
  if (response.ok) return response;
  const body = await response.json().catch(() => ({}));
  const { status, statusText } = response;
  if (body.detail) throw new Problem({ ...body, status });
  // The response is from a proxy, which may have passed on a change.
  throw new Problem({ detail: `the server responded with ${status} ${statusText}`, status, maybe_applied: status >= 500 && "method" in options });
}

function asProblem(error, maybeApplied) {
  return error instanceof Problem ? error : new Problem({ detail: "this node does not respond", maybe_applied: maybeApplied });
}

export async function get(resource, parameters, signal, timeout = readTimeout) {
  try {
    // Without a quorum, the console shows the topics, users, roles and schemas that this node has, with a warning.
    const stale = /^(topics(?!\/[^/]+\/schedule$)|users|roles|subjects|schemas)/.test(resource) || null;
    const options = { signal: AbortSignal.any([signal, AbortSignal.timeout(timeout)]) };
    const response = await send(resource + query({ ...parameters, stale }), options);
    if (stale) document.getElementById("stale").hidden = !response.headers.has("Zue-Stale");
    return parseResponse(await response.text());
  } catch (error) {
    throw asProblem(error, false);
  }
}

// change sends a request that changes something. The body is an object, or a string that is already JSON.
// authorization, if given, replaces the user's token.
export async function change(method, resource, body, authorization) {
  try {
    const headers = { "Content-Type": "application/json", ...(authorization && { Authorization: authorization }) };
    const json = typeof body === "string" ? body : JSON.stringify(body);
    const response = await send(resource, { method, headers, body: json, signal: AbortSignal.timeout(changeTimeout) });
    return JSON.parse((await response.text()) || "null");
  } catch (error) {
    throw asProblem(error, !body?.dry_run);
  }
}

// events yields arrays of server-sent events as they arrive, first an empty one. Unlike EventSource, it reads only as fast as its
// caller, and reports why a request was refused.
export async function* events(resource, parameters, signal) {
  try {
    const response = await send(resource + query(parameters), { headers: { Accept: "text/event-stream" }, cache: "no-store", signal });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    yield [];
    let incomplete = "";
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      const blocks = (incomplete + chunk.value).split("\n\n");
      incomplete = blocks.pop();
      yield blocks.map(parseEvent);
    }
  } catch (error) {
    throw asProblem(error, false);
  }
}

function parseEvent(block) {
  const fields = {};
  for (const line of block.split("\n")) {
    const colon = line.indexOf(":");
    fields[line.slice(0, colon)] = line.slice(colon + 1).trimStart();
  }
  return fields;
}
