// The built-in modules that `preload.mjs` has imported. Empty if the package is loaded with
// `require`.
"use strict";

/**
 * Typed so that each module in `builtins.js` gets its type from `require`.
 * @type {Record<string, undefined>}
 */
const imported = {};

module.exports = { imported };
