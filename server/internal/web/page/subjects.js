// The list of the schema registry's subjects, and the links that lead to a subject from topics and records.

import { explain, get, path } from "./api.js";
import { code, el, emptyState, heading, link, pageLink, patch, quiet } from "./dom.js";
import { count } from "./format.js";
import { pageSize, searchField, table } from "./table.js";
import { address, go } from "./view.js";

export const languages = { AVRO: "Avro", PROTOBUF: "Protobuf", JSON: "JSON Schema" };

export const subjectLink = (name, version) => link(address(["subjects", name], { version }), name);

const columns = [
  { title: "Subject", cell: (s) => [subjectLink(s.name), s.latest.deleted && quiet(" (deleted)")] },
  { title: "Type", cell: (s) => languages[s.latest.type] },
  { title: "Compatibility", cell: (s) => s.compatibility },
  { title: "Latest version", numeric: true, cell: (s) => s.latest.version },
  { title: "Schema id", numeric: true, cell: (s) => s.latest.id },
];

// subjectsView does not use List, because the API pages subjects by name, and neither counts nor sorts them otherwise.
export function subjectsView(view) {
  const rows = el("div");
  const parameters = () => {
    const { search, page, deleted } = view.parameters;
    return { search, deleted, after: page, limit: pageSize };
  };
  const show = ({ subjects, next }) => {
    const { search, page, deleted } = view.parameters;
    const paged = Boolean(page || next);
    let summary = count(subjects.length, "subject") + (paged ? " on this page" : "");
    if (subjects.length === 0) summary = search ? "No subject matches the search." : "No subjects that you may see.";
    const toggle = link(view.link({ deleted: deleted ? null : true }), `${deleted ? "Hide" : "Show"} deleted subjects`);
    const pager = paged && el("nav", { class: "pager", "aria-label": "Pages" },
      pageLink("First", page && view.link({ page: null })),
      pageLink("Next", next && view.link({ page: next })));
    patch(rows,
      el("div", { class: "progress" }, el("span", { role: "status" }, summary), toggle, pager),
      subjects.length === 0 && !search && noSubjects(),
      subjects.length > 0 && table(columns, subjects, { key: (s) => s.name }));
  };
  const list = el("section", { id: "list" }, searchField(view, "Search subjects"), rows);
  const about = "Each subject holds the versions of one schema. To register or delete a schema, use zue-client schema.";
  return [heading("Schemas", { about }), view.poll({ resource: "subjects", parameters, show }, list)];
}

function noSubjects() {
  return emptyState("A schema registry is built in", "Give your serializers the setting ", code(`schema.registry.url=${location.origin}`),
    ". The schemas that they register appear here, and the console uses them to decode records.");
}

// subjectsOf returns the names of a topic's subjects as {key, value, failed}. A name is null if the subject does not exist, is
// deleted or cannot be read, because the topic's page must also work without the registry. failed is true after a temporary problem.
export async function subjectsOf(topic, signal) {
  let failed = false;
  const find = async (name) => {
    const subject = await get("subjects/-", { name }, signal).catch((error) => {
      failed ||= error.temporary;
    });
    return subject?.versions.some((version) => !version.deleted) ? name : null;
  };
  const [key, value] = await Promise.all([find(`${topic}-key`), find(`${topic}-value`)]);
  return { key, value, failed };
}

// schemaLink links to the schema of a record's key or value. It returns false if there is no schema id.
export function schemaLink(record, member) {
  const id = record[member + "_schema_id"];
  if (id === undefined) return false;
  const href = address(["schemas", id], { subject: `${record.topic}-${member}` });
  return el("a", { class: "tag", href }, `schema ${id}`);
}

// schemaView forwards from a schema's id to a version of a subject. Several subjects can have the same schema, so it
// prefers the one in the parameter subject.
export function schemaView(view, id) {
  const problem = el("p", { class: "problem", role: "alert" });
  const find = (subject) => get(path("schemas", id), { subject }, view.signal);
  find(view.parameters.subject).catch(() => find()).then(
    ({ subject, version }) => go(address(["subjects", subject], { version }), { replace: true }),
    (error) => patch(problem, explain(error)));
  return [heading(`Schema ${id}`), problem];
}
