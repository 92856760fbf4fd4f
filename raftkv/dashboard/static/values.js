// Renders a value as JSON, text or a hex dump, and the diff between two values.

import { decodeText, encodeUtf8, toHex } from "./bytes.js";
import { h, mutedText, scrollArea, showAllButton } from "./dom.js";

const MAX_LINES = 2000;
const MAX_PREVIEW_LENGTH = 80;
const CONTEXT_LINES = 2;
const JSON_TOKENS = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

/** Format a value for display, as {kind, lines}. */
export function formatValue(bytes) {
  const text = decodeText(bytes);
  if (text === null) return { kind: "binary", lines: (bytes.match(/.{1,8}/gs) ?? []).map(hexDumpLine) };
  try {
    JSON.parse(text);
    return { kind: "JSON", lines: indentJson(text).split("\n") };
  } catch {
    return { kind: "text", lines: text ? text.split("\n") : [] };
  }
}

/** Render the start of an item's or event's value. The API omits `value` if it isn't UTF-8. */
export function valuePreview({ value }) {
  if (value === "") return h("small", {}, "(empty)");
  const start = value && decodeText(encodeUtf8(value.slice(0, MAX_PREVIEW_LENGTH)));
  if (!start) return h("small", {}, "(binary)");
  return h("code", {}, start, value.length > MAX_PREVIEW_LENGTH && "…");
}

/** Return the parser's error message, or null if `bytes` is valid JSON. */
export function jsonError(bytes) {
  try {
    return (JSON.parse(decodeText(bytes) ?? "\0"), null);
  } catch (error) {
    return error.message;
  }
}

const hexDumpLine = (bytes, index) =>
  `${(index * 8).toString(16).padStart(4, "0")}  ${[...bytes].map(toHex).join(" ").padEnd(23)}  ${bytes.replace(/[^ -~]/g, ".")}`;

/** Indent JSON token by token, because reserializing would round large numbers and reorder or drop fields. */
function indentJson(json) {
  let depth = 0;
  const newline = (depthChange) => `\n${"  ".repeat(Math.min(20, (depth += depthChange)))}`;
  const formatToken = (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    return token === "," ? token + newline(0) : token === ":" ? ": " : token;
  };
  return json.match(JSON_TOKENS).map(formatToken).join("");
}

function codeBlock(label, lines, renderLine) {
  const block = scrollArea(label, h("pre", {}, lines.slice(0, MAX_LINES).map(renderLine)));
  // A line of a diff is [sign, text].
  const getText = () => lines.map((line) => [line].flat().slice(0, 2).join(" ")).join("\n");
  return [
    block,
    lines.length > MAX_LINES &&
      mutedText(`Only the first ${MAX_LINES} lines are shown. `, showAllButton(getText)),
  ];
}

export function valueBlock({ kind, lines }) {
  return codeBlock("Value", lines, (line) => {
    const name = kind === "JSON" && line.match(/^\s*"(?:[^"\\]|\\.)*":/)?.[0];
    return name ? [h("span", {}, name), `${line.slice(name.length)}\n`] : `${line}\n`;
  });
}

export function diffBlock(before, after) {
  const edits = diffLines(formatValue(before).lines, formatValue(after).lines);
  if (edits.every(([sign]) => sign === " "))
    return mutedText(before === after ? "The value is the same." : "Only white space differs.");
  const isNearChange = edits.map((_, index) =>
    edits.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(([sign]) => sign !== " "),
  );
  const visibleEdits = edits.flatMap((edit, index) =>
    isNearChange[index] ? [edit] : isNearChange[index - 1] === false ? [] : [[" ", "…"]],
  );
  return codeBlock("Differences", visibleEdits, ([sign, line]) =>
    sign === " " ? `  ${line}\n` : h(sign === "+" ? "ins" : "del", {}, `${sign} ${line}`),
  );
}

/**
 * Return a diff as [sign, line] entries, based on the longest common subsequence (LCS).
 *
 * Only MAX_LINES lines after the common prefix are searched, so a longer diff may not be minimal.
 */
function diffLines(oldLines, newLines) {
  let prefixLength = 0;
  while (prefixLength < oldLines.length && oldLines[prefixLength] === newLines[prefixLength]) prefixLength++;
  const [rows, columns] = [oldLines, newLines].map(({ length }) =>
    Math.min(MAX_LINES, length - prefixLength),
  );
  const lcsLengths = Array.from({ length: rows + 1 }, () => new Uint16Array(columns + 1));
  for (let i = rows - 1; i >= 0; i--) {
    for (let j = columns - 1; j >= 0; j--) {
      lcsLengths[i][j] =
        oldLines[prefixLength + i] === newLines[prefixLength + j]
          ? lcsLengths[i + 1][j + 1] + 1
          : Math.max(lcsLengths[i + 1][j], lcsLengths[i][j + 1]);
    }
  }
  const lcsLengthFrom = (i, j) => lcsLengths[i - prefixLength]?.[j - prefixLength] ?? 0;
  const edits = [];
  for (let i = 0, j = 0; i < oldLines.length || j < newLines.length;) {
    if (oldLines[i] === newLines[j]) edits.push([" ", oldLines[i++], j++]);
    else if (
      i < oldLines.length &&
      (j === newLines.length || lcsLengthFrom(i + 1, j) >= lcsLengthFrom(i, j + 1))
    )
      edits.push(["-", oldLines[i++]]);
    else edits.push(["+", newLines[j++]]);
  }
  return edits;
}
