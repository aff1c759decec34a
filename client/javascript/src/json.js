// JSON whose integers keep their digits. One that a Number would change is a BigInt.
'use strict';

const { format } = require('node:util');

const MAY_HAVE_LARGE_INTEGER = /\d{16}/;
const LONG_INTEGER = /^-?\d{16,}$/;

/** @param {string} text */
function parse(text) {
  if (!MAY_HAVE_LARGE_INTEGER.test(text)) return JSON.parse(text); // A reviver is much slower.
  return JSON.parse(text, (_, value, { source = '' }) => (needsBigInt(source) ? BigInt(source) : value));
}

/**
 * A Number can hold 2 ** 60, but prints other digits for it.
 * @param {string} token
 */
function needsBigInt(token) {
  if (!LONG_INTEGER.test(token)) return false;
  const number = Number(token);
  return String(number) !== token || BigInt(number) !== BigInt(token);
}

/**
 * Like `JSON.stringify`, but writes a BigInt as an integer.
 * @param {unknown} value
 * @param {(key: string, value: unknown) => unknown} replacer
 * @returns {string | undefined}
 */
function stringify(value, replacer = (_, each) => each) {
  return JSON.stringify(value, function (key, each) {
    return typeof each === 'bigint' ? JSON.rawJSON(String(each)) : replacer.call(this, key, each);
  });
}

/**
 * Like `util.format`, whose `%j` throws for a BigInt.
 * @param {unknown[]} values
 */
function formatLine(values) {
  const [pattern, ...rest] = values;
  if (typeof pattern !== 'string' || !pattern.includes('%j')) return format(...values);
  let index = -1;
  const rewritten = pattern.replace(/%[sdifjoOc%]/g, (specifier) => {
    if (specifier !== '%%') index++;
    if (specifier !== '%j' || index >= rest.length) return specifier;
    try {
      rest[index] = stringify(rest[index]);
      return '%s';
    } catch {
      return specifier; // It prints a cycle as [Circular].
    }
  });
  return format(rewritten, ...rest);
}

module.exports = { formatLine, parse, stringify };
