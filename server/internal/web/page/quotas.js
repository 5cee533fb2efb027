// The quotas of users, client ids and prefixes of topics.

import { change, get, Problem } from "./api.js";
import { badge, bar, button, el, emptyState, heading, rowButton } from "./dom.js";
import { openConfirmation, openForm, showPreview, understand } from "./form.js";
import { bytes, bytesPerSecond, exact } from "./format.js";
import { health } from "./health.js";
import { noUsers } from "./principals.js";
import { List } from "./table.js";
import { notify } from "./view.js";

const kinds = {
  producer_byte_rate: { title: "Writes", format: bytesPerSecond, example: "10 MiB" },
  consumer_byte_rate: { title: "Reads", format: bytesPerSecond, example: "10 MiB" },
  stored_bytes: { title: "Stored bytes", format: bytes, example: "100 GiB", forPrefix: true },
  partitions: { title: "Partitions", format: exact, example: "500", forPrefix: true },
};

const kindOf = ({ name }) => kinds[name] ?? { title: name, format: exact };

function entityOf({ user, client_id, prefix }) {
  const named = (noun, name) => name && (name === "*" ? `each ${noun}` : `${noun} ${name}`);
  return prefix ? `topics ${prefix}*` : [named("user", user), named("client id", client_id)].filter(Boolean).join(" with ");
}

const describe = (quota) => `${kindOf(quota).title.toLowerCase()} of ${entityOf(quota)}`;

function usage(quota) {
  if (quota.used === undefined) return quota.prefix && "unknown";
  const fraction = quota.used / quota.value;
  const [level, word] = fraction >= 1 ? ["bad", "Full"] : fraction >= 0.9 ? ["warn", "Almost full"] : ["info"];
  return [el("span", { class: "gauge" }, bar(fraction, level)), " ", kindOf(quota).format(quota.used), word && [" ", badge(level, word)]];
}

export function quotasView(view) {
  const buttons = (quota) => el("span", { "data-needs": "change_quotas" },
    rowButton("Change", describe(quota), () => openQuota(view, quota)), " ",
    rowButton("Remove", describe(quota), () => confirmRemoval(view, quota)));
  const columns = [
    { title: "Applies to", field: "entity", cell: (quota) => quota.entity },
    { title: "Quota", field: "name", cell: (quota) => kindOf(quota).title },
    { title: "Limit", numeric: true, cell: (quota) => kindOf(quota).format(quota.value) },
    { title: "In use", cell: usage },
    { title: "", numeric: true, cell: buttons },
  ];
  const list = new List(view, { noun: "quota", columns, key: describe });
  const noQuotas = () => emptyState("Nothing limits a single team yet", "A quota slows down a client that writes or reads too much, ",
    "or caps the storage and the partitions of the topics with a prefix.");
  const show = ({ quotas }) => {
    list.empty = health.cluster?.user === "" ? noUsers() : noQuotas();
    list.showAll(quotas.map((quota) => ({ ...quota, entity: entityOf(quota) })));
  };
  const create = el("div", { class: "change", "data-needs": "change_quotas" }, button("Set a quota", () => openQuota(view), "primary"));
  return [heading("Quotas", {}, create), view.poll({ resource: "quotas", show }, el("section", {}, list.element))];
}

const setQuota = ({ name, user, client_id, prefix }, value) => change("POST", "quotas", { quotas: [{ name, user, client_id, prefix, value }] });

// openQuota changes the limit of a quota or, without one, asks for a new quota.
function openQuota(view, existing) {
  const form = openForm("quota-form", async () => {
    const value = await limit();
    const typed = (name) => (fields[name].matches(":enabled") && fields[name].value.trim()) || undefined;
    const quota = existing ?? { name: fields.quota.value, user: typed("user"), client_id: typed("client_id"), prefix: typed("prefix") };
    const same = !existing && (await get("quotas", {}, view.signal)).quotas.find((other) => describe(other) === describe(quota));
    if (same) throw new Problem({ detail: `this quota already exists, at ${kind().format(same.value)}: change it in the list` });
    await setQuota(quota, value);
    notify(`Limited the ${describe(quota)} to ${kind().format(value)}.`);
    view.refresh();
  });
  const fields = form.elements;
  const kind = () => kinds[fields.quota.value];
  const limit = async () => {
    const value = Number((await understand(fields.quota.value, fields.value.value)).value);
    if (value > 0) return value;
    throw new Problem({ detail: `"${fields.value.value}": must be a positive amount, such as ${kind().example}` });
  };
  form.oninput = () => {
    fields.client.disabled = Boolean(kind().forPrefix);
    fields.topics.disabled = !kind().forPrefix;
    fields.value.placeholder = kind().example;
  };
  if (existing) {
    Object.assign(fields.quota, { value: existing.name, disabled: true });
    for (const name of ["user", "client_id", "prefix"]) Object.assign(fields[name], { value: existing[name] ?? "", readOnly: true });
    fields.value.value = existing.value;
    fields.value.focus();
    fields.value.select();
  }
  form.oninput();
  showPreview(form, async () => fields.value.value && `The limit will be ${kind().format(await limit())}.`);
}

function confirmRemoval(view, quota) {
  openConfirmation({ title: "Remove a quota", consequence: `This removes the limit on the ${describe(quota)}.`, action: "Remove" }, async () => {
    await setQuota(quota, 0);
    notify("Removed the quota.");
    view.refresh();
  });
}
