// Preact with templates instead of a build step. The page must map the name "preact" to its file.

import { h } from 'preact';
import htm from '../vendor/htm.js';

export { render } from 'preact';
export * from '../vendor/hooks.js';
export const html = htm.bind(h);
