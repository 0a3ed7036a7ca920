// Recognize and format points in time. This module also runs in Node.js.
//
// Rules declare no types for their values. A number is a point in time if both its name and its size say so: by its
// name alone, `timeout_ms` would be one, and by its size alone, a large balance.

const [EARLIEST_MS, LATEST_MS] = [Date.UTC(2001, 8, 9), Date.UTC(2200, 0)];
const TIME_WORDS = new RegExp(
  "\\b(ms|millis|at|when|now|time|timestamp|ts|date|deadline|due|until|since|before|after|expir[a-z]+|" +
    "(start|end|open|finish)(ed)?|begin|(clos|creat|updat)ed?)s?\\b",
);
// In a name such as `beats_until_deadline` or `days_until`, 0 is a duration.
const UNSET_NAME = /((?<!\b(to|until|before) )deadline|\w at)( ms)?$|until ms$/;
// A time on the world's clock is small, so only its name tells it from a duration.
const CLOCK_NAME = /(?<!\b(to|until|before) )\b(deadlines?|at|until|due|expir[a-z]+|(start|end|open|close)s?) ms\b/;

/** Split names such as "closes_at" and "closesAt" into lowercase words. */
const toWords = (name) => name.replace(/_|(?<=[a-z])(?=[A-Z])/g, " ").toLowerCase();

/** Return whether a value is a point in time. `name` is its field, after the names of any enclosing collections. */
export const isInstant = (value, name = "") =>
  typeof value === "number" && value >= EARLIEST_MS && value < LATEST_MS && TIME_WORDS.test(toWords(name));

/** Return whether a value is a time on the world's clock, which rules take from `clock_ms`. */
export const isClockTime = (value, name = "") =>
  typeof value === "number" && value > 0 && isOnClock(value) && CLOCK_NAME.test(toWords(name));

/** Return whether a point in time is on the world's clock, and not in Unix milliseconds. */
export const isOnClock = (ms) => ms < EARLIEST_MS;

/** Return whether a value is the 0 with which rules say that a point in time is not set. */
export const isUnsetInstant = (value, name = "") => value === 0 && UNSET_NAME.test(toWords(name));

const TIME_OF_DAY = { hour: "2-digit", minute: "2-digit", second: "2-digit" };
const DATE = { day: "numeric", month: "short", year: "numeric" };

function createFormatter(options) {
  const withoutDate = new Intl.DateTimeFormat("en-GB", options);
  const withDate = new Intl.DateTimeFormat("en-GB", { ...DATE, ...options });
  return (ms) => (new Date(ms).toDateString() === new Date().toDateString() ? withoutDate : withDate).format(ms);
}

/** Format Unix milliseconds as the time of day with the browser's zone, and with the date unless it is today. */
export const formatInstant = createFormatter({ ...TIME_OF_DAY, timeZoneName: "short" });

/** Format like `formatInstant`, but without the zone, for a column that would repeat it in every row. */
export const formatLocalTime = createFormatter(TIME_OF_DAY);

/** Format a number of seconds with its two largest units, as in "2 min 05 s". */
export function formatDuration(seconds) {
  const [minutes, hours, days] = [60, 3600, 86_400].map((unit) => Math.floor(seconds / unit));
  const pad = (count) => String(count % 60).padStart(2, "0");
  if (days) return `${days} d ${hours % 24} h`;
  if (hours) return `${hours} h ${pad(minutes)} min`;
  return minutes ? `${minutes} min ${pad(seconds)} s` : `${seconds} s`;
}
