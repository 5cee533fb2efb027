// Formats numbers and times.

export const exact = (n) => n.toLocaleString("en");

// number shortens large numbers: 12,345 and 1.2 million.
export function number(n) {
  if (n >= 1e9) return (n / 1e9).toFixed(1) + " billion";
  if (n >= 1e6) return (n / 1e6).toFixed(1) + " million";
  return n < 10 && n % 1 ? n.toFixed(1) : exact(Math.round(n));
}

// compact formats a number for an axis: 500, 1.5K and 2M.
export const compact = (n) => n.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });

export const count = (n, noun) => `${exact(n)} ${noun}${n === 1 ? "" : "s"}`;

export function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let i = 0;
  for (; n >= 1024 && i < units.length - 1; i++) n /= 1024;
  return (i > 0 && n < 10 ? n.toFixed(1) : Math.round(n)) + " " + units[i];
}

export const bytesPerSecond = (n) => bytes(n) + "/s";

export function duration(seconds) {
  if (seconds > 0 && seconds < 1) return "< 1 s";
  if (seconds < 90) return Math.round(seconds) + " s";
  if (seconds < 5400) return Math.round(seconds / 60) + " min";
  if (seconds < 129600) return Math.round(seconds / 3600) + " h";
  return Math.round(seconds / 86400) + " days";
}

const millisPer = { day: 86400e3, hour: 3600e3, minute: 60e3, second: 1e3, millisecond: 1 };

// period formats a configured time in the largest unit that fits it, such as "7 days" or "about 1.5 hours".
export function period(ms) {
  const [unit, size] = Object.entries(millisPer).find(([, size]) => ms >= size) ?? ["millisecond", 1];
  return ms % size === 0 ? count(ms / size, unit) : `about ${(ms / size).toFixed(1)} ${unit}s`;
}

export const latency = (micros) => (micros < 10000 ? (micros / 1000).toFixed(1) : Math.round(micros / 1000)) + " ms";

// localTime returns a date in the browser's zone, as 2026-01-05T11:00:00.000.
export function localTime(date) {
  return new Date(date - date.getTimezoneOffset() * 60e3).toJSON()?.slice(0, -1) ?? "";
}

// time formats a timestamp of the API in the browser's zone, as 2026-01-05 11:00:00.000 UTC+1.
export function time(timestamp) {
  if (timestamp === null) return "none";
  if (typeof timestamp === "number") return `${timestamp} ms since 1970 UTC`;
  const date = new Date(timestamp);
  return `${localTime(date).replace("T", " ")} ${zone(-date.getTimezoneOffset())}`;
}

// moment is like time, but omits the milliseconds.
export const moment = (timestamp) => time(timestamp).replace(/\.\d{3} /, " ");

function zone(minutes) {
  if (minutes === 0) return "UTC";
  const hours = Math.trunc(Math.abs(minutes) / 60);
  const rest = String(Math.abs(minutes) % 60).padStart(2, "0");
  return `UTC${minutes > 0 ? "+" : "-"}${hours}${rest === "00" ? "" : ":" + rest}`;
}

// ranges shortens a list of numbers to "0–3, 7".
export function ranges(numbers) {
  const runs = [];
  for (const n of numbers.toSorted((a, b) => a - b)) {
    if (runs.at(-1)?.last === n - 1) runs.at(-1).last = n;
    else runs.push({ first: n, last: n });
  }
  return runs.map(({ first, last }) => (first === last ? first : `${first}–${last}`)).join(", ");
}
