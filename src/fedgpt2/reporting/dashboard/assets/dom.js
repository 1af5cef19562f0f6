// Create elements, and format numbers for people.

/** Create an element. `properties`: attributes; functions named on… are event handlers. */
export function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return element;
}

/** Return the parts of a text whose lines may break within a path, but neither in a flag nor in a short hotkey. */
export function unbroken(text) {
  const path = (part) => part.split(/(?<=\/|\/\S*_)/).flatMap((piece, i) => (i ? [h("wbr"), piece] : [piece]));
  return text.split(/(?<=^|\s)(--[a-z][\w.]*|\(\w+…\w+\))/).flatMap((part, i) => (i % 2 ? [h("span", { class: "flag" }, part)] : path(part)));
}

/** 7300000 -> "7.3M" */
export function count(number) {
  for (const [limit, unit] of [[1e9, "G"], [1e6, "M"], [1e3, "k"]]) {
    if (number >= limit) return `${(number / limit).toFixed(1)}${unit}`;
  }
  return String(Math.round(number));
}

/** 55200000 -> "55.2 MB" */
export function volume(bytes) {
  for (const unit of ["B", "kB", "MB", "GB"]) {
    if (bytes < 1000) return `${unit === "B" ? bytes : bytes.toFixed(1)} ${unit}`;
    bytes /= 1000;
  }
  return `${bytes.toFixed(1)} TB`;
}

export function seconds(value) {
  if (value < 0.1) return `${Math.round(1000 * value)} ms`;
  if (value < 60) return `${value.toFixed(value < 10 ? 1 : 0)} s`;
  if (value >= 3600) return `${Math.floor(value / 3600)} h ${Math.floor((value % 3600) / 60)} min`;
  return `${Math.floor(value / 60)} min ${Math.round(value % 60)} s`;
}

/** An estimate of seconds in one unit: 16600 -> "4.6 h" */
export function roughly(value) {
  const [unit, size] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, size]) => value >= 2 * size) ?? ["s", 1];
  return `${(value / size).toFixed(value < 10 * size ? 1 : 0)} ${unit}`;
}

export const percent = (share) => `${(100 * share).toFixed(share < 0.1 && share > 0 ? 1 : 0)} %`;

export const fixed = (value, digits) => (value === null || value === undefined ? "–" : value.toFixed(digits));

/** The first and last characters of a hotkey. */
export const short = (hotkey) => (hotkey.length <= 12 ? hotkey : `${hotkey.slice(0, 6)}…${hotkey.slice(-4)}`);

export const many = (number, what) => `${number.toLocaleString("en")} ${what}${number === 1 ? "" : "s"}`;
