// Reads one page of records, and follows the topic from there.

import { events, explain, get, path, Problem } from "./api.js";
import { parseResponse } from "./json.js";

const pageSize = 50;
// maxFollowed is the number of followed records that a reader keeps.
const maxFollowed = 100;
const reconnectDelay = 2000;

// Reader holds the records between two cursors. It calls onChange after each change of its fields.
export class Reader {
  scanned = 0;
  remaining = null; // offsets that are left in the direction of the read; null before the first response
  problem = "";
  // filterErrors counts the records for which the filter could not be evaluated, and filterError is the first reason.
  filterErrors = 0;
  filterError = "";
  // startCursor and cursor are the points where the read began and where it has ended. Following moves both towards the end.
  startCursor = null;
  cursor = null;
  followedCount = 0;
  connected = false;

  #page = []; // in the order of the read
  #followed = []; // events, oldest first. Most are dropped before they are shown, so they stay unparsed.
  #reading = null;
  #following = null;
  #firstResponse = Promise.withResolvers();

  // selection has the parameters partition, search, filter, since and cut of the API. position has the order and the point of the first
  // request.
  constructor(topic, selection, position, onChange) {
    this.resource = path("topics", topic, "records");
    this.selection = selection;
    this.position = position;
    this.onChange = onChange;
  }

  get records() {
    return [...this.#followed.map((event) => parseResponse(event.data)).reverse(), ...this.#page];
  }

  // selective is true if the server leaves out records, so that a page can take many requests.
  get selective() {
    return Boolean(this.selection.search || this.selection.filter || this.selection.since);
  }

  get reading() {
    return this.#reading?.signal.aborted === false;
  }

  get following() {
    return this.#following?.signal.aborted === false;
  }

  // complete is true if the page is full, or has reached the last record in its direction.
  get complete() {
    return this.remaining === 0 || this.#page.length === pageSize || this.#followed.length === maxFollowed;
  }

  // read sends requests until the page is complete. A search can need many.
  async read() {
    this.#reading = new AbortController();
    const { signal } = this.#reading;
    this.problem = "";
    try {
      while (!this.complete) {
        const position = this.cursor ? { order: this.position.order, cursor: this.cursor } : this.position;
        const response = await get(this.resource, { ...this.selection, ...position, limit: pageSize - this.#page.length }, signal);
        if (signal.aborted) return;
        this.#page.push(...response.records);
        this.startCursor ??= response.start_cursor;
        this.cursor = response.cursor;
        this.scanned += response.scanned;
        this.remaining = response.remaining;
        this.filterErrors += response.filter_errors ?? 0;
        this.filterError ||= response.filter_error ?? "";
        this.#firstResponse.resolve();
        this.onChange();
      }
    } catch (error) {
      if (signal.aborted) return;
      this.problem = explain(error);
    }
    this.stopReading();
  }

  stopReading() {
    this.#reading?.abort();
    this.onChange();
  }

  // follow adds the records after startCursor, until pause is called or a problem is permanent. The order of the read must be "newest".
  async follow() {
    if (this.following) return;
    this.#following = new AbortController();
    const { signal } = this.#following;
    await this.#firstResponse.promise;
    while (!signal.aborted) {
      try {
        await this.#stream(signal);
      } catch (error) {
        if (signal.aborted) return;
        this.problem = explain(error);
        if (!error.temporary) this.pause();
      }
      this.connected = false;
      this.onChange();
      await new Promise((resolve) => setTimeout(resolve, reconnectDelay));
    }
  }

  pause() {
    this.#following?.abort();
    this.connected = false;
  }

  async #stream(signal) {
    for await (const batch of events(this.resource, { ...this.selection, cursor: this.startCursor }, signal)) {
      if (signal.aborted) return;
      this.connected = true;
      this.problem = "";
      for (const event of batch) {
        if (event.event === "problem") throw new Problem(JSON.parse(event.data));
        if (event.data) this.#add(event);
        this.startCursor = event.id ?? this.startCursor;
      }
      this.onChange();
    }
  }

  #add(event) {
    this.followedCount++;
    this.#followed.push(event);
    if (this.#followed.length <= maxFollowed) return;
    // The dropped records stay reachable: they are the next page from the cursor on.
    this.#reading.abort();
    this.cursor = this.#followed.shift().id;
    this.remaining = Infinity;
    this.#page = [];
  }
}
