// Shows values as JSON, text or a hex dump, and the differences between two of them.

import { hex, toText } from "./bytes.js";
import { h, quiet, scrolling } from "./dom.js";

const MAX_LINES = 2000;
const CONTEXT_LINES = 2;
const TOKENS = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

/** Formats a value for display, and returns {kind, lines}. */
export function formatted(bytes) {
  const text = toText(bytes);
  if (text === null) return { kind: "binary", lines: (bytes.match(/.{1,8}/gs) ?? []).map(dumpLine) };
  try {
    JSON.parse(text);
    return { kind: "JSON", lines: indented(text).split("\n") };
  } catch {
    return { kind: "text", lines: text ? text.split("\n") : [] };
  }
}

/** Returns why `bytes` isn't JSON, or null if it is JSON. */
export function jsonError(bytes) {
  try {
    return (JSON.parse(toText(bytes) ?? "\0"), null);
  } catch (error) {
    return error.message;
  }
}

const dumpLine = (bytes, index) =>
  `${(index * 8).toString(16).padStart(4, "0")}  ${[...bytes].map(hex).join(" ").padEnd(23)}  ${bytes.replace(/[^ -~]/g, ".")}`;

/** Indents JSON as text, because JSON.stringify would round large numbers, and reorder or drop fields. */
function indented(json) {
  let depth = 0;
  const line = (change) => `\n${"  ".repeat(Math.min(20, (depth += change)))}`;
  const spaced = (token) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    return token === "," ? token + line(0) : token === ":" ? ": " : token;
  };
  return json.match(TOKENS).map(spaced).join("");
}

function block(label, lines, show) {
  const shown = scrolling(label, h("pre", {}, lines.slice(0, MAX_LINES).map(show)));
  return [shown, lines.length > MAX_LINES && quiet(`Only the first ${MAX_LINES} lines are shown.`)];
}

export function valueBlock({ kind, lines }) {
  return block("Value", lines, (line) => {
    const name = kind === "JSON" && line.match(/^\s*"(?:[^"\\]|\\.)*":/)?.[0];
    return name ? [h("span", {}, name), `${line.slice(name.length)}\n`] : `${line}\n`;
  });
}

export function difference(before, after) {
  const edits = editsOf(formatted(before).lines, formatted(after).lines);
  if (edits.every(([sign]) => sign === " "))
    return quiet(before === after ? "The value is the same." : "Only white space differs.");
  const near = edits.map((_, at) =>
    edits.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some(([sign]) => sign !== " "),
  );
  const shown = edits.flatMap((edit, at) => (near[at] ? [edit] : near[at - 1] === false ? [] : [[" ", "…"]]));
  return block("Differences", shown, ([sign, line]) =>
    sign === " " ? `  ${line}\n` : h(sign === "+" ? "ins" : "del", {}, `${sign} ${line}`),
  );
}

/**
 * Returns the differences as [sign, line], by the longest common subsequence. With more than MAX_LINES
 * changed lines, the result may not be the shortest.
 */
function editsOf(old, next) {
  let same = 0;
  while (same < old.length && old[same] === next[same]) same++;
  const [rows, columns] = [old, next].map(({ length }) => Math.min(MAX_LINES, length - same));
  const common = Array.from({ length: rows + 1 }, () => new Uint16Array(columns + 1));
  for (let i = rows - 1; i >= 0; i--) {
    for (let j = columns - 1; j >= 0; j--) {
      common[i][j] =
        old[same + i] === next[same + j]
          ? common[i + 1][j + 1] + 1
          : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const left = (i, j) => common[i - same]?.[j - same] ?? 0;
  const edits = [];
  for (let i = 0, j = 0; i < old.length || j < next.length;) {
    if (old[i] === next[j]) edits.push([" ", old[i++], j++]);
    else if (i < old.length && (j === next.length || left(i + 1, j) >= left(i, j + 1)))
      edits.push(["-", old[i++]]);
    else edits.push(["+", next[j++]]);
  }
  return edits;
}
