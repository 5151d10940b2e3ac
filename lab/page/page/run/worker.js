// Executes requests with the lab's WebAssembly module, outside the page's thread. `src/wasm.rs` describes its functions.

// All requests wait for the download.
const DOWNLOAD_MS_MAX = 120_000;

async function load() {
  const response = await fetch("lab.wasm", { cache: "no-cache", signal: AbortSignal.timeout(DOWNLOAD_MS_MAX) }).catch(() => null);
  if (!response?.ok) throw new Error("The server has not sent lab.wasm. Check your connection, and try again.");
  // Streaming would need a media type that not every file server knows.
  const { instance } = await WebAssembly.instantiate(await response.arrayBuffer());
  instance.exports.lab_start();
  return instance.exports;
}

function execute(lab, method, body) {
  // The memory moves when it grows, so each access needs a new view. An address arrives as a signed number.
  const buffer = () => new Uint8Array(lab.memory.buffer, lab.lab_address() >>> 0, lab.lab_length());
  const read = () => new TextDecoder().decode(buffer());
  const request = new TextEncoder().encode(`${method}\n${body}`);
  if (!lab.lab_reserve(request.length)) return { error: "the request is too long" };
  buffer().set(request);
  try {
    return lab.lab_handle() ? { text: read() } : { error: read() };
  } catch (trap) {
    throw new Error(`This run has stopped the lab in the browser, but "quorate-lab" can show it: ${read() || trap.message}`);
  }
}

let loading = null;

addEventListener("message", async ({ data: { method, body } }) => {
  try {
    loading ??= load();
    postMessage(execute(await loading, method, body));
  } catch ({ message }) {
    postMessage({ error: message, isFatal: true });
  }
});
