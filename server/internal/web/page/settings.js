// The settings of a topic or a group. The server explains each one, with the texts of Zue's reference.

import { $, badge, code, el, patch, quiet, rowButton } from "./dom.js";
import { openForm, showPreview, understand } from "./form.js";
import { bytes, period } from "./format.js";
import { List } from "./table.js";
import { notify } from "./view.js";

// settingsList returns an element, and a function that shows settings in it. save gets the changed ones by their names.
export function settingsList(view, save) {
  const columns = [
    { title: "Setting", cell: (s) => [code(s.name), el("div", { class: "doc" }, s.doc)] },
    { title: "Value", cell: (s) => [valueOf(s, s.value), s.overridden && [" ", badge("info", "changed")]] },
    { title: "Default", cell: (s) => quiet(s.value === s.default ? "the same" : valueOf(s, s.default)) },
    { title: "", numeric: true, cell: (s) => s.may_change && rowButton("Change", s.name, () => openSetting(view, s, save)) },
  ];
  const list = new List(view, { noun: "setting", columns, key: (s) => s.name, text: (s) => `${s.name} ${s.doc}` });
  list.element.className = "settings";
  // The changed settings come first, and then the policy and the retention. Those without an effect come last.
  const rank = (s) => `${s.overridden ? 0 : 1}${s.no_effect ? 1 : 0}${/^(cleanup|retention)\./.test(s.name) ? 0 : 1} ${s.name}`;
  return { element: list.element, show: (settings) => list.showAll(settings.toSorted((a, b) => rank(a).localeCompare(rank(b)))) };
}

const removesRecords = ({ name }) => /^(retention\.|cleanup\.policy|remote\.log\.delete)/.test(name);

// valueOf returns a value with its unit, and with its meaning for people, such as "604800000 ms (7 days)".
function valueOf(setting, value) {
  const { unit } = setting;
  const special = (value === setting.value && setting.value_meaning) || (value === setting.default && setting.default_meaning);
  if (special) return `${value} (${special})`;
  if (!unit || !/^\d+$/.test(value)) return value || "empty";
  const n = Number(value);
  const withUnit = `${value} ${unit === "bytes" ? "bytes" : "ms"}`;
  if (n > Number.MAX_SAFE_INTEGER) return `${withUnit} (no limit)`;
  return n < 1000 ? withUnit : `${withUnit} (${unit === "bytes" ? bytes(n) : period(n)})`;
}

function openSetting(view, setting, save) {
  const form = openForm("setting-form", async (_, pressed) => {
    const value = pressed === "default" ? null : await typed();
    await save({ [setting.name]: value });
    notify(`Changed ${setting.name} to ${valueOf(setting, value ?? setting.default)}.`);
    view.refresh();
  });
  const input = form.elements.value;
  const typed = async () => (await understand(setting.name, input.value)).value;
  const example = { milliseconds: " You can write a unit, as in 7d or 30min.", bytes: " You can write a unit, as in 10 GiB." };
  const allowed = setting.values && ` The value must be ${setting.values}.`;
  patch($(".doc", form), setting.doc, allowed, example[setting.unit]);
  $(".subject", form).textContent = setting.name;
  $("#removes", form).hidden = !removesRecords(setting);
  input.value = setting.value;
  showPreview(form, async () => `New value: ${valueOf(setting, await typed())}. Default: ${valueOf(setting, setting.default)}.`);
  input.select();
}
