// JSON whose integers keep their digits. One that a Number would change is a BigInt.
'use strict';

const { randomUUID } = require('node:crypto');
const { format } = require('node:util');

const MAY_HAVE_LARGE_INTEGER = /\d{16}/;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
const LONG_INTEGER = /^-?\d{16,}$/;
const BIGINT_MARK = randomUUID(); // no handler's string contains it
const MARKED_BIGINT = new RegExp(`"${BIGINT_MARK}(-?\\d+)"`, 'g');

/**
 * Before Node.js 21, `JSON.parse` cannot show a number's digits. So this parses the text again, with
 * the large integers in quotes, and takes their digits from there.
 * @param {string} text
 */
function parse(text) {
  const rounded = JSON.parse(text);
  if (!MAY_HAVE_LARGE_INTEGER.test(text)) return rounded;
  const quoted = text.replace(STRING_OR_NUMBER, (token) => (needsBigInt(token) ? `"${token}"` : token));
  return withBigInts(rounded, JSON.parse(quoted));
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

/** @type {(rounded: any, quoted: any) => any} */
function withBigInts(rounded, quoted) {
  if (typeof rounded === 'number' && typeof quoted === 'string') return BigInt(quoted);
  if (rounded === null || typeof rounded !== 'object') return rounded;
  for (const key of Object.keys(rounded)) rounded[key] = withBigInts(rounded[key], quoted[key]);
  return rounded;
}

/**
 * Like `JSON.stringify`, but writes a BigInt as an integer.
 * @param {unknown} value
 * @param {(key: string, value: unknown) => unknown} replacer
 * @returns {string | undefined}
 */
function stringify(value, replacer = (_, each) => each) {
  const marked = JSON.stringify(value, function (key, each) {
    return typeof each === 'bigint' ? `${BIGINT_MARK}${each}` : replacer.call(this, key, each);
  });
  return marked?.replace(MARKED_BIGINT, '$1');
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
