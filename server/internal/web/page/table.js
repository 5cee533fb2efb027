// Tables, and lists that can be searched, sorted and paged.
//
// A column has a title, and a function cell that returns its content for a row. It can be numeric. If it has a field, a list can be
// sorted by it, at first in descending order if the column is numeric or descending. A column without a title can have a purpose
// for screen readers.

import { el, pageLink, patch } from "./dom.js";
import { count, exact } from "./format.js";
import { go } from "./view.js";

export const pageSize = 50;
const typingPause = 200;
// Only a cell with a long word may break within words. Otherwise a long name would squeeze the other columns to a few letters.
const longWord = /\S{22}/;

// table returns a table. key identifies a row across refreshes.
export function table(columns, rows, { key, heading = plainHeading } = {}) {
  // Narrow screens show the label in each cell, instead of the head.
  const cell = (column, row) => {
    const td = el("td", { class: column.numeric && "numeric", "data-label": column.title }, column.cell(row));
    if (longWord.test(td.textContent)) td.classList.add("long");
    return td;
  };
  return el("div", { class: "table" }, el("table", {},
    el("thead", {}, el("tr", {}, columns.map(heading))),
    el("tbody", {}, rows.map((row) => el("tr", { "data-key": key?.(row) }, columns.map((column) => cell(column, row)))))));
}

function plainHeading(column) {
  const title = column.title || el("span", { class: "unseen" }, column.purpose ?? "Actions");
  return el("th", { class: column.numeric && "numeric" }, title);
}

// numeric returns a sortable column with the number in a field.
export const numeric = (title, field, format = exact) => ({ title, field, numeric: true, cell: (row) => format(row[field]) });

// List keeps its search, its order and its page in the parameters of its view.
export class List {
  #rows = el("div");

  // text returns the text of a row that showAll searches. empty explains a list without rows. order is the sort and its direction until
  // the user chooses another; by default, it is the first column. tools returns links to show next to the number of rows.
  constructor(view, { noun, columns, key, text = key, empty, order, tools }) {
    Object.assign(this, { view, noun, columns, key, text, empty, order, tools });
    this.element = el("div", { id: "list" }, searchField(view, `Search ${noun}s`), this.#rows);
  }

  // query returns the parameters with which the API lists the current page.
  query() {
    const { search = "", page } = this.view.parameters;
    const { sort, descending } = (!this.view.parameters.sort && this.order) || this.view.parameters;
    const column = this.columns.find((c) => c.field && c.field === sort) ?? this.columns[0];
    const skip = (Math.max(1, parseInt(page) || 1) - 1) * pageSize;
    return { search, sort: column.field, descending: descending === "true", skip, limit: pageSize };
  }

  // showAll searches, sorts and pages rows in the browser.
  showAll(rows) {
    const { search, sort, descending, skip } = this.query();
    const matching = rows.filter((row) => this.text(row).toLowerCase().includes(search.toLowerCase()));
    const compare = (a, b) => Number(a[sort] > b[sort]) - Number(a[sort] < b[sort]);
    matching.sort(descending ? (a, b) => compare(b, a) : compare);
    this.showPage(matching.slice(skip, skip + pageSize), matching.length);
  }

  // showPage shows the rows that query has selected out of total.
  showPage(rows, total) {
    const { search, skip } = this.query();
    const page = skip / pageSize + 1;
    const pages = Math.ceil(total / pageSize);
    let summary = count(total, this.noun);
    if (total === 0) summary = search ? `No ${this.noun} matches the search.` : `No ${this.noun}s.`;
    if (pages > 1) summary += `, page ${exact(page)} of ${exact(pages)}`;

    const pager = (pages > 1 || page > 1) && el("nav", { class: "pager", "aria-label": "Pages" },
      pageLink("Previous", page > 1 && this.view.link({ page: Math.min(page - 1, pages) })),
      pageLink("Next", page < pages && this.view.link({ page: page + 1 })));
    patch(this.#rows,
      el("div", { class: "progress" }, el("span", { role: "status" }, summary), this.tools?.(), pager),
      total === 0 && !search && this.empty,
      rows.length > 0 && table(this.columns, rows, { key: this.key, heading: (column) => this.#heading(column) }));
  }

  #heading(column) {
    const heading = plainHeading(column);
    if (!column.field) return heading;
    const { sort, descending } = this.query();
    const sorted = column.field === sort;
    if (sorted) heading.ariaSort = descending ? "descending" : "ascending";
    const nextDescending = sorted ? !descending : column.numeric || column.descending;
    const href = this.view.link({ sort: column.field, descending: nextDescending || null, page: null });
    heading.replaceChildren(el("a", { href }, column.title));
    return heading;
  }
}

// searchField returns an input for the view's parameter search. A new search starts on the first page.
export function searchField(view, label) {
  const input = el("input", { type: "search", placeholder: label, "aria-label": label, autocomplete: "off" });
  let applied = "";
  let timer;
  const apply = () => {
    if (view.signal.aborted) return;
    const refines = applied !== ""; // Back undoes the whole search, not each letter
    applied = input.value;
    go(view.link({ search: applied, page: null }), { replace: refines });
  };
  input.oninput = () => {
    clearTimeout(timer);
    timer = setTimeout(apply, typingPause);
  };
  view.watch(() => {
    const search = view.parameters.search ?? "";
    if (search !== applied) input.value = search;
    applied = search;
  });
  return input;
}
