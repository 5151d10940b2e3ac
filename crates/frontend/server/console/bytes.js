// Keys and values are *bytes*: strings with one character for each byte. So `<` compares them as the store does.

export const fromWire = (base64) => atob(base64 ?? '');
export const toWire = (bytes) => btoa(bytes);
export const toArray = (bytes) => Uint8Array.from(bytes, (one) => one.charCodeAt(0));
export const fromText = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join('');
export const hex = (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0');

/** Returns null unless the bytes are UTF-8. */
export function toText(bytes) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(toArray(bytes));
  } catch {
    return null;
  }
}

const escaped = (bytes) => Array.from(bytes, (byte) => `\\x${hex(byte)}`).join('');

/** Escapes the characters that are invisible, change the direction of text or pile up, except for tabs and line feeds. */
export const visible = (text) => text.replace(/[^\P{C}\t\n]|[\p{Zl}\p{Zp}\p{DI}]|\p{M}{5,}/gu, (one) => escaped(fromText(one)));

/** One line of text, from which `parseKey` restores the bytes. */
export function showKey(bytes) {
  const text = toText(bytes);
  return text === null ? bytes.replace(/[^ -[\]-~]/g, escaped) : visible(text.replace(/[\\\t\n]|^ | $/g, escaped));
}

export const parseKey = (text) => fromText(text).replace(/\\x([0-9a-f]{2})/gi, (_, code) => String.fromCharCode(parseInt(code, 16)));

/** The first key after all keys with a prefix. Empty if there is none. */
export function prefixEnd(prefix) {
  let length = prefix.length;
  while (prefix[length - 1] === '\xff') length -= 1;
  return length ? prefix.slice(0, length - 1) + String.fromCharCode(prefix.charCodeAt(length - 1) + 1) : '';
}

/** The prefix up to the last slash of a key. */
export const parentOf = (key) => key.slice(0, key.lastIndexOf('/') + 1);

/** The fields of a request for the keys from `start` up to `end`. An empty bound is open. */
export const spanRequest = (start, end) => ({ key: toWire(start || '\0'), range_end: toWire(end || '\0') });
