// The view of one subject. Its parameters are:
//
//   version   the version that is shown; by default, the latest
//   compare   another version; the view then shows the changes from the older of the two to the newer

import { explain, get } from "./api.js";
import { diff } from "./diff.js";
import { $, copyButton, el, facts, heading, link, patch, quiet, template } from "./dom.js";
import { count } from "./format.js";
import { indent } from "./json.js";
import { blocks, colour } from "./payload.js";
import { languages, subjectLink } from "./subjects.js";
import { table } from "./table.js";
import { topicLink } from "./topics.js";
import { go } from "./view.js";

// maxLinks limits the lists of topics and subjects, because thousands of them can use one shared type.
const maxLinks = 100;

export function subjectView(view, name) {
  const summary = el("div");
  const section = el("section", {}, template("subject-versions"));
  const fields = $("form", section).elements;
  const showSchemas = schemaLoader(view, name, $("#schema", section));
  $("form", section).onchange = () => go(view.link({ version: fields.version.value, compare: fields.compare.value }));

  const show = ({ versions, settings, topics = [], referenced_by = [] }) => {
    const latest = versions.findLast((v) => !v.deleted) ?? versions.at(-1);
    patch(summary, facts({
      ...(latest.deleted && { State: "deleted" }),
      Type: languages[latest.type],
      "Latest version": latest.version,
      Compatibility: settings.compatibility,
      Mode: settings.mode,
      Topics: links(topics, topicLink, "topic"),
      "Referenced by": links(referenced_by, subjectLink, "subject"),
    }));

    const { version = String(latest.version), compare = "" } = view.parameters;
    const options = () => versions.map(option).reverse();
    fillSelect(fields.version, options(), version);
    fillSelect(fields.compare, [el("option", { value: "" }, "nothing"), options()], compare);
    showSchemas(compare && compare !== version ? [compare, version].sort((a, b) => a - b) : [version], versions);
  };
  // The name is in the query, because a browser would remove a subject such as ".." from the path.
  const source = { resource: "subjects/-", parameters: () => ({ name }), show };
  return [heading(name, { parent: link("#/subjects", "Schemas") }), view.poll(source, summary, section)];
}

function links(names, toLink, noun) {
  if (names.length === 0) return quiet("none that you may see");
  const shown = names.slice(0, maxLinks).map((name, i) => [i > 0 && ", ", toLink(name)]);
  return [shown, names.length > maxLinks && ` and ${count(names.length - maxLinks, "more " + noun)}`];
}

function option({ version, id, deleted }) {
  return el("option", { value: version }, `${version} (schema ${id}${deleted ? ", deleted" : ""})`);
}

function fillSelect(select, options, value) {
  patch(select, options);
  if (select.value !== value) select.value = value; // an assignment would disturb a list that is open
}

// schemaLoader returns a function that shows one version in an element, or compares two. Schemas can be large, so the
// function loads them again only after a failure, or if the chosen versions or the subject's versions have changed.
function schemaLoader(view, name, element) {
  const load = (version) => get("subjects/-/schema", { name, version, deleted: true }, view.signal);
  let current;
  return async (chosen, versions) => {
    const key = JSON.stringify([chosen, versions]);
    if (key === current) return;
    current = key;
    try {
      const [first, second] = await Promise.all(chosen.map(load));
      if (key === current) element.replaceChildren(second ? comparison(first, second) : definition(first));
    } catch (error) {
      if (key !== current) return;
      patch(element, el("p", { class: "problem", role: "alert" }, explain(error)));
      if (error.temporary) current = null;
    }
  };
}

const referenceColumns = [
  { title: "Reference", cell: (r) => el("code", {}, r.name) },
  { title: "Subject", cell: (r) => subjectLink(r.subject, r.version) },
  { title: "Version", numeric: true, cell: (r) => r.version },
];

const region = (label, content) => el("pre", { tabindex: 0, role: "region", "aria-label": label }, content);

// formatted returns a schema's text for people. The registry stores Avro and JSON Schema on one line.
const formatted = ({ type, schema }) => (type === "PROTOBUF" ? schema : indent(schema).join(""));

function definition(version) {
  const { type, schema, references = [], metadata } = version;
  const copy = copyButton(() => formatted(version));
  return el("div", {},
    el("div", { class: "title" }, el("h2", {}, `Version ${version.version}`), copy),
    references.length > 0 && table(referenceColumns, references),
    region("Schema", type === "PROTOBUF" ? blocks(schema) : colour(indent(schema))),
    metadata && [el("h3", {}, "Metadata"), region("Metadata", colour(indent(JSON.stringify(metadata))))]);
}

function comparison(older, newer) {
  const title = `Changes from version ${older.version} to version ${newer.version}`;
  // A new last member of a JSON object or array adds a comma to the line before it, which is not worth showing.
  const changes = diff(lines(older), lines(newer), (line) => line.replace(/,$/, ""));
  return el("div", { class: "diff" }, el("h2", {}, title), region(title, changes));
}

// lines includes the references and the metadata, because two versions may differ in nothing else.
function lines(version) {
  const { references = [], metadata } = version;
  return [
    ...references.map((r) => `// reference ${r.name}: version ${r.version} of ${r.subject}`),
    ...(metadata ? [`// metadata: ${JSON.stringify(metadata)}`] : []),
    ...formatted(version).trimEnd().split("\n"),
  ];
}
