// Turns values into text, and compares two texts. Values are hostile, so the work and the output are bounded.

import { hex, showKey, toText, visible } from './bytes.js';

const TEXT_LENGTH_MAX = 200000;
const DUMP_BYTES_MAX = 4096;
const INDENT_MAX = 32;
/** A browser needs quadratic time for a line that changes its direction often. */
const LINE_LENGTH_MAX = 500;
const isCostly = (line) => line.length > LINE_LENGTH_MAX && /[^\0-\u02ff]/.test(line);
const breakLine = (line) => (isCostly(line) ? line.match(new RegExp(`[^]{1,${LINE_LENGTH_MAX}}`, 'gu')).join('\n') : line);
/** The editor has the whole value, so it accepts only this much in such lines. */
const EDITED_COSTLY_MAX = 10000;
/** A larger comparison shows all its lines as changed. */
const DIFFERENCE_CELLS_MAX = 4e6;

/** Returns `{ kind, text, isCut, isEditable }`. */
export function present(bytes) {
  const text = toText(bytes);
  if (text === null || /[\0-\x08\x0e-\x1f]/.test(text)) {
    const object = bytes.startsWith('k8s\0') && kubernetes(bytes.slice(4));
    const kind = object?.kind ?? (bytes.startsWith('k8s:enc:') ? 'Kubernetes, encrypted' : 'Binary');
    return { kind, text: (object?.text ?? '') + dump(bytes), isCut: bytes.length > DUMP_BYTES_MAX };
  }
  const json = parseJson(text);
  const isObject = typeof json?.kind === 'string' && typeof json.apiVersion === 'string';
  const kind = isObject ? `Kubernetes ${visible(json.kind.slice(0, 60))}` : json ? 'JSON' : 'Text';
  const shown = visible((json ? indent : String)(text.slice(0, TEXT_LENGTH_MAX)));
  const isCut = Math.max(text.length, shown.length) > TEXT_LENGTH_MAX;
  // A text area would change carriage returns.
  const isEditable = !text.includes('\r') && text.split('\n').filter(isCostly).join('').length <= EDITED_COSTLY_MAX;
  return { kind, text: shown.slice(0, TEXT_LENGTH_MAX).split('\n').map(breakLine).join('\n'), isCut, isEditable };
}

function parseJson(text) {
  try {
    return /^\s*[[{]/.test(text) ? JSON.parse(text) : null;
  } catch {
    return null;
  }
}

/** Only changes white space. `JSON.stringify` would round large numbers, and drop repeated names. */
function indent(json) {
  let depth = 0;
  const line = (change) => `\n${'  '.repeat(Math.min(INDENT_MAX, (depth += change)))}`;
  return json.replace(/"(?:[^"\\]|\\.)*"?|[[{]\s*[\]}]|[[\]{},:]|\s+/g, (token) => {
    if (token === '{' || token === '[') return token + line(1);
    if (token === '}' || token === ']') return line(-1) + token;
    return token === ',' ? token + line(0) : token === ':' ? ': ' : token.trim();
  });
}

function dump(bytes) {
  const line = (part, at) => [(16 * at).toString(16).padStart(4, '0'), Array.from(part, hex).join(' ').padEnd(47), part.replace(/[^ -~]/g, '.')];
  return bytes.slice(0, DUMP_BYTES_MAX).match(/[^]{1,16}/g).map((part, at) => line(part, at).join('  ')).join('\n');
}

/** Returns a function from the number of a protobuf field to its values: numbers or bytes. Reads up to the first error. */
function fields(message) {
  const [bytes, found] = [typeof message === 'string' ? message : '', []];
  let at = 0;
  const varint = () => {
    for (let [value, scale] = [0, 1]; ; scale *= 128) {
      const byte = bytes.charCodeAt(at++);
      value += (byte & 127) * scale;
      if (!(byte & 128)) return value;
    }
  };
  while (at < bytes.length && found.length < 200) {
    const [tag, value] = [varint(), varint()];
    if (tag % 8 !== 0 && tag % 8 !== 2) break;
    found.push([tag >> 3, tag % 8 ? bytes.slice(at, (at += value)) : value]);
  }
  return (wanted) => found.filter(([field]) => field === wanted).map(([, value]) => value);
}

/** The numbers are those of `Unknown`, `TypeMeta` and `ObjectMeta` in k8s.io/apimachinery. */
function kubernetes(bytes) {
  const envelope = fields(bytes);
  const [type, metadata] = [fields(envelope(1)[0]), fields(fields(envelope(2)[0])(1)[0])];
  const text = ([value = '']) => showKey(String(value).slice(0, 300));
  const date = ([value]) => value && new Date(1000 * fields(value)(1)[0]).toJSON();
  const pairs = (values, second = 2) => values.map(fields).map((pair) => `\n    ${text(pair(1))}: ${text(pair(second))}`).join('');
  const known = Object.entries({
    name: text(metadata(1)), namespace: text(metadata(3)), uid: text(metadata(5)), generation: Number(metadata(7)[0]),
    creationTimestamp: date(metadata(8)), deletionTimestamp: date(metadata(9)), labels: pairs(metadata(11)),
    annotations: pairs(metadata(12)), ownerReferences: pairs(metadata(13), 3), finalizers: text([metadata(14).join(', ')]),
  });
  const lines = known.filter(([, value]) => value).map(([name, value]) => `  ${name}: ${value}\n`).join('');
  const kind = text(type(2)).slice(0, 60);
  return kind && { kind: `Kubernetes ${kind}`, text: `apiVersion: ${text(type(1))}\nkind: ${kind}\nmetadata:\n${lines}\n` };
}

/** Returns runs of lines as `[sign, lines]`, from a longest common subsequence. The sign is "-", "+" or " ". */
export function difference(before, after) {
  const [old, now, runs] = [before.split('\n'), after.split('\n'), []];
  const add = (sign, line) => (runs.at(-1)?.[0] === sign ? runs.at(-1)[1].push(line) : runs.push([sign, [line]]));
  let [start, oldEnd, nowEnd] = [0, old.length, now.length];
  while (start < oldEnd && old[start] === now[start]) add(' ', old[start++]);
  while (start < Math.min(oldEnd, nowEnd) && old[oldEnd - 1] === now[nowEnd - 1]) [oldEnd, nowEnd] = [oldEnd - 1, nowEnd - 1];

  const [a, b] = [old.slice(start, oldEnd), now.slice(start, nowEnd)];
  const [width, isSmall] = [b.length + 1, a.length * b.length <= DIFFERENCE_CELLS_MAX];
  const common = new Uint16Array(isSmall ? (a.length + 1) * width : 0);
  const from = (i, j) => common[i * width + j] ?? 0;
  for (let i = a.length - 1; isSmall && i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      common[i * width + j] = a[i] === b[j] ? from(i + 1, j + 1) + 1 : Math.max(from(i + 1, j), from(i, j + 1));
    }
  }
  for (let [i, j] = [0, 0]; i < a.length || j < b.length; ) {
    if (isSmall && a[i] === b[j]) {
      add(' ', a[i]);
      [i, j] = [i + 1, j + 1];
    } else if (i < a.length && (j === b.length || from(i + 1, j) >= from(i, j + 1))) add('-', a[i++]);
    else add('+', b[j++]);
  }
  old.slice(oldEnd).forEach((line) => add(' ', line));
  return runs;
}
