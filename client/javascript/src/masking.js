// Replaces secrets with *** in what the cluster stores, by the rules of docs/guide/secrets.md.
// Bytes are searched as Latin-1 text, so that output need not be UTF-8.
'use strict';

const fs = require('node:fs');
const querystring = require('node:querystring');
const { now } = require('./clock.js');
const table = require('./secret-forms.json');

/** @typedef {[start: number, end: number]} Span */

const MASK = '***';
const LENGTH_MIN = 8; // of a masked value, or a piece of one
const WORDS_LENGTH_MAX = 20; // a longer piece is masked even if it reads like words
const INDEXED_BYTES_MAX = 64 * 1024;
const UNFINISHED_BYTES_MAX = 4096; // of a password at the end of a write
const CONTEXT_BYTES = 256; // of earlier writes, which can show that a password follows
const REFRESH_MS = 100; // Reading process.env costs more than printing a line.

// The table is generated from the Python worker's _secret_forms.py, which explains it.
const SECRET_NAME = new RegExp(table.secretVariable);
const OTHER_NAME = new RegExp(table.otherVariable);
const FORMS = table.forms.map(({ marks, pattern }) => ({ marks, pattern: new RegExp(pattern, 'dg') }));
const LINE_MARKS = [...new Set(table.forms.flatMap(({ marks, spansWords }) => (spansWords ? marks : [])))];
const UNLIKE_WORDS = /[a-z][A-Z]|[A-Za-z][0-9]|[0-9][A-Za-z]|[0-9]{8}/;

/** The values to mask, in their escaped forms too. */
class Secrets {
  /** @type {Set<string>} */
  #pieces = new Set();
  /** @type {Set<number>} Wherever a piece lies, it covers one of these at a multiple of four. */
  #anchors = new Set();

  /** @param {string[]} values */
  constructor(values) {
    const lines = values.flatMap((value) => [value, ...value.split('\n')]).map((each) => each.trim());
    const plain = lines.filter((each) => each.length >= LENGTH_MIN);
    const quoted = [...new Set(plain.flatMap((each) => [each, JSON.stringify(each).slice(1, -1)]))].map(asLatin1);
    for (const value of quoted) this.#index(value);
    // These match only whole, because pieces such as %3A%2F%2F occur in many URLs.
    this.forms = [...new Set([...quoted, ...plain.flatMap(inUrl)])];
  }

  /**
   * Returns the ranges to mask, by their start. They can overlap.
   * @param {Buffer} data
   * @param {string} text The same bytes.
   * @param {string} before What precedes them in their stream.
   */
  find(data, text, before) {
    const spans = [...passwordSpansAfter(before, text), ...this.#findPieces(data, text)];
    for (const form of this.forms) {
      for (let at = text.indexOf(form); at >= 0; at = text.indexOf(form, at + form.length)) {
        spans.push([at, at + form.length]);
      }
    }
    return spans.sort((a, b) => a[0] - b[0]);
  }

  /** @param {string} value */
  #index(value) {
    const bytes = Buffer.from(value, 'latin1');
    for (let at = 0; at + LENGTH_MIN <= value.length && this.#pieces.size < INDEXED_BYTES_MAX; at++) {
      this.#pieces.add(value.slice(at, at + LENGTH_MIN));
      for (let offset = 0; offset < 4; offset++) this.#anchors.add(bytes.readInt32LE(at + offset));
    }
  }

  /**
   * Finds values that were wrapped or cut short, as in the errors of `JSON.parse`.
   * @type {(data: Buffer, text: string) => Span[]}
   */
  #findPieces(data, text) {
    /** @type {Span[]} */
    const spans = [];
    for (let at = 0; this.#anchors.size && at + 4 <= data.length; at += 4) {
      if (!this.#anchors.has(data.readInt32LE(at))) continue;
      for (let start = Math.max(0, at - 3); start <= at; start++) {
        if (!this.#pieces.has(text.slice(start, start + LENGTH_MIN))) continue;
        const last = spans.at(-1);
        if (last && start < last[1]) last[1] = start + LENGTH_MIN;
        else spans.push([start, start + LENGTH_MIN]);
      }
    }
    return spans.filter(([start, end]) => {
      const isCut = text.startsWith('...', end) || text.endsWith('...', start);
      return isCut || end - start > WORDS_LENGTH_MAX || UNLIKE_WORDS.test(text.slice(start, end));
    });
  }
}

/** Masks one stream, however it is split into writes. */
class StreamMasker {
  #pending = Buffer.alloc(0);
  #before = ''; // the end of the input that precedes #pending
  #isFirst = true;

  /**
   * Returns masked output, and holds back only an end that could become a secret.
   * @param {Buffer} chunk
   */
  feed(chunk) {
    const secrets = currentSecrets({ mayBeStale: !this.#isFirst });
    this.#isFirst = false;
    const data = this.#pending.length ? Buffer.concat([this.#pending, chunk]) : chunk;
    const text = data.toString('latin1');
    const cut = unfinishedStart(this.#before, text, secrets.forms);
    const { masked, end } = replace(text, secrets.find(data, text, this.#before), cut);
    this.#before = (this.#before + text.slice(0, end)).slice(-CONTEXT_BYTES);
    this.#pending = Buffer.from(data.subarray(end));
    return Buffer.from(masked, 'latin1');
  }

  /** Ends the stream, and returns what was held back. */
  flush() {
    const data = this.#pending;
    this.#pending = Buffer.alloc(0);
    return data.length ? maskWhole(data, this.#before) : data;
  }
}

/** @type {Set<string>} */
const tokens = new Set();
let known = { key: '', readAt: -Infinity, secrets: new Secrets([]) };

/** @param {string} token */
function addToken(token) {
  tokens.add(token);
  known.readAt = -Infinity;
}

/** @param {string} text */
function mask(text) {
  return maskWhole(Buffer.from(text)).toString();
}

/** @param {Buffer} data */
function maskWhole(data, before = '') {
  const text = data.toString('latin1');
  const spans = currentSecrets({ mayBeStale: false }).find(data, text, before);
  return Buffer.from(replace(text, spans, text.length).masked, 'latin1');
}

/**
 * A handler can change the environment at any time.
 * @param {{ mayBeStale: boolean }} options
 */
function currentSecrets({ mayBeStale }) {
  if (mayBeStale && now() - known.readAt < REFRESH_MS) return known.secrets;
  const values = [...tokens, ...Object.entries(process.env).flatMap(([name, value]) => secretsOf(name, value ?? ''))];
  const key = values.join('\0');
  known = { key, readAt: now(), secrets: key === known.key ? known.secrets : new Secrets(values) };
  return known.secrets;
}

/** @type {(name: string, value: string) => string[]} */
function secretsOf(name, value) {
  const passwords = passwordSpans(value).map((span) => value.slice(...span));
  const found = [...passwords, ...passwords.map((each) => querystring.unescape(each))];
  const isMarked = SECRET_NAME.test(name.toUpperCase()) && !OTHER_NAME.test(name.toUpperCase());
  return isMarked && !(value.startsWith('/') && fs.existsSync(value)) ? [...found, value] : found;
}

/** @type {(text: string) => Span[]} */
function passwordSpans(text) {
  const lowered = text.toLowerCase();
  return FORMS.filter(({ marks }) => marks.some((mark) => lowered.includes(mark))).flatMap(({ pattern }) =>
    Array.from(text.matchAll(pattern), ({ indices }) => /** @type {Span} */ (indices?.[1])),
  );
}

/** @type {(before: string, text: string) => Span[]} */
function passwordSpansAfter(before, text) {
  return passwordSpans(before + text)
    .filter(([, end]) => end > before.length)
    .map(([start, end]) => [Math.max(0, start - before.length), end - before.length]);
}

/**
 * Masks the text up to `cut`, or to the end of a secret that crosses it.
 * @type {(text: string, spans: Span[], cut: number) => { masked: string, end: number }}
 */
function replace(text, spans, cut) {
  let masked = '';
  let position = 0;
  for (const [start, end] of spans) {
    if (start >= Math.max(cut, position)) break;
    if (start >= position) masked += text.slice(position, start) + MASK;
    position = Math.max(position, end);
  }
  return { masked: masked + text.slice(position, cut), end: Math.max(position, cut) };
}

/**
 * The offset from which a write's end may be the start of a secret or of a password.
 * @type {(before: string, text: string, forms: string[]) => number}
 */
function unfinishedStart(before, text, forms) {
  if (text.endsWith('\n')) return text.length;
  const tail = (before + text).slice(-UNFINISHED_BYTES_MAX).toLowerCase();
  const lastWord = Math.max(...[...' \t\r\n"<>'].map((each) => tail.lastIndexOf(each))) + 1;
  const lastLine = tail.replaceAll('\\\n', '  ').lastIndexOf('\n') + 1; // A backslash continues a command's line.
  const marks = [tail.indexOf(':', lastWord), ...LINE_MARKS.map((mark) => tail.indexOf(mark, lastLine)), tail.length];
  const held = tail.length - Math.min(...marks.filter((at) => at >= 0));
  let start = Math.max(0, text.length - held);
  for (const form of forms) {
    let at = text.indexOf(form[0], text.length - form.length + 1);
    while (at >= 0 && at < start && !form.startsWith(text.slice(at))) at = text.indexOf(form[0], at + 1);
    if (at >= 0) start = Math.min(start, at);
  }
  return start;
}

/** @param {string} text */
function asLatin1(text) {
  return Buffer.from(text).toString('latin1');
}

/** @param {string} value */
function inUrl(value) {
  return [encodeURI(value), encodeURIComponent(value), new URLSearchParams({ '': value }).toString().slice(1)];
}

module.exports = { StreamMasker, addToken, mask };
