// An export replaces this file.

// What executes the requests of the page. An export has "wasm", or null if it only plays recordings.
export const ENGINE = "server";
// The address of the documentation, which `quorate-lab export --docs` sets.
export const DOCS = null;
