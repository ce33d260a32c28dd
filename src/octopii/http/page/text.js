// Numbers, dates and commands as text.

const plain = new Intl.NumberFormat("en", {maximumFractionDigits: 0});
const count = value => plain.format(value);
const rounded = value => value >= 100 || value === 0 ? count(value) : value >= 10 ? value.toFixed(0) : value.toFixed(1);
const plural = (number, one, many) => `${count(number)} ${number === 1 ? one : many}`;

// As in `octopii status`.
function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (value >= 1024 && at < units.length - 1) { value /= 1024; at++; }
  return `${at && value < 100 ? value.toFixed(1) : count(value)} ${units[at]}`;
}
const duration = seconds => seconds >= 1 ? [rounded(seconds), "s"] : [rounded(seconds * 1000), "ms"];

function period(seconds) {
  const [size, unit] = [[86400, "days"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${count(seconds / size)} ${unit}`;
}

const dates = new Intl.DateTimeFormat("en", {month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23", timeZoneName: "short"});
const exactDates = new Intl.DateTimeFormat("en", {dateStyle: "medium", timeStyle: "long", hourCycle: "h23"});
const capital = text => text.slice(0, 1).toUpperCase() + text.slice(1);
const sentence = text => text && capital(text) + (/[.!?]$/.test(text) ? "" : ".");

function relative(date) {
  const seconds = (new Date(date) - Date.now()) / 1000;
  return seconds >= 1 ? `in ${period(seconds)}` : `${period(Math.max(0, -seconds))} ago`;
}

// Characters that cannot be seen, or that change the direction of the text around them.
const HIDDEN = /[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}\u200b\u2060\ufeff]/gu;
const escaped = one => ({"\n": "\\n", "\r": "\\r", "\t": "\\t"})[one] ?? `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`;
const oneLine = text => text.replace(HIDDEN, escaped);
const quoted = text => `“${oneLine(text)}”`; // so that a stray space shows
const manyLines = text => text.replace(HIDDEN, one => "\n\t".includes(one) ? one : escaped(one));

// One word for a POSIX shell. Hidden characters become the escapes of $'...', so the word is what it seems to be.
function shellWord(word) {
  if (/^[\w@%+:,.\/-]+$/.test(word)) return word;
  const octal = one => [...new TextEncoder().encode(one)].map(byte => `\\${byte.toString(8).padStart(3, "0")}`).join("");
  return `'${word.replaceAll("'", "'\\''").replace(HIDDEN, one => `'$'${octal(one)}''`)}'`;
}

// `options` are left out if they are empty. An argument that begins with a dash must not look like an option.
function commandLine(name, options = {}, ...given) {
  const words = Object.entries({...options, cluster: clusterAddresses()}).flatMap(([option, value]) => value ? [`--${option}`, value] : []);
  const all = given.some(word => word.startsWith("-")) ? [...words, "--", ...given] : [...given, ...words];
  return ["octopii", name, ...all.map(shellWord)].join(" ");
}
