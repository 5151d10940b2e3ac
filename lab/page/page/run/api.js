// Requests to the lab: JSON in, JSON out. The lab is a server, or the WebAssembly module of an export.

import { ENGINE } from "./engine.js";
import { askWorker } from "./wasm.js";

// The default port of `quorate-lab`.
const PORT = "2389";

// Replaces the browser's error message if the server does not respond, because that message does not help the user.
export async function reach(path, options = {}) {
  try {
    return await fetch(path, options);
  } catch (error) {
    if (options.signal?.aborted) throw error;
    const at = location.port === PORT ? "" : ` --listen ${location.host}`;
    throw new Error(`The lab is not running. Start it again in a terminal with "quorate-lab${at}", and continue here.`);
  }
}

// Returns the text of the response. `signal` can abort the request. Then the lab ends its computation.
export async function askText(question, body = null, signal = undefined) {
  if (ENGINE === "wasm") return askWorker(question, JSON.stringify(body), signal);
  const headers = { "content-type": "application/json" };
  const response = await reach(`api/${question}`, { method: "POST", headers, body: JSON.stringify(body), signal });
  if (!response.ok) throw new Error((await response.json()).error ?? response.statusText);
  return response.text();
}

export async function ask(question, body = null, signal = undefined) {
  return JSON.parse(await askText(question, body, signal));
}

// A run is stored in the URL: as compressed JSON, in Base64 for URLs.

async function through(bytes, stream) {
  const piped = new Blob([bytes]).stream().pipeThrough(stream);
  return new Uint8Array(await new Response(piped).arrayBuffer());
}

export async function pack(value) {
  const bytes = new TextEncoder().encode(JSON.stringify(value));
  const small = await through(bytes, new CompressionStream("deflate-raw"));
  let letters = "";
  for (const byte of small) letters += String.fromCharCode(byte);
  return btoa(letters).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

export async function unpack(text) {
  const letters = atob(text.replaceAll("-", "+").replaceAll("_", "/"));
  const small = Uint8Array.from(letters, (letter) => letter.charCodeAt(0));
  const bytes = await through(small, new DecompressionStream("deflate-raw"));
  return JSON.parse(new TextDecoder().decode(bytes));
}
