// Turns what a handler returns or throws into the fields of a report.
'use strict';

const { inspect } = require('node:util');
const { stringify } = require('./json.js');
const { mask } = require('./masking.js');
const { lossless, unfinishedWork } = require('./results.js');

/** @typedef {import('#proto/Completions')._tocsin_v1_Completions_Item} Outcome */

const RESULT_BYTES_MAX = 4_000_000; // a frame over 4 MiB would end every stream that resends it
const CAUSES_MAX = 8;

/**
 * If the handler has done its work, a result that cannot be stored must not fail the attempt.
 * @type {(value: unknown) => Outcome}
 */
function returned(value) {
  try {
    const unfinished = unfinishedWork(value);
    if (unfinished) return notDone(unfinished);
    const json = stringify(value ?? null, lossless);
    if (json === undefined) throw new TypeError(`got a value of type ${typeof value}`);
    const result = Buffer.from(json);
    if (result.length <= RESULT_BYTES_MAX) return { result };
    return withoutResult(`the result has ${result.length} bytes, which is too large`);
  } catch (error) {
    return withoutResult(`the result is not JSON: ${describe(error).message}`);
  }
}

/** @type {(type: string) => Outcome} */
function notDone(type) {
  const advice = 'await it, as with Promise.all, or iterate over it before returning';
  const message = `the handler's result has a value of type ${type}, so its work may not be done: ${advice}`;
  return { error: { kind: 'result-invalid', message }, retryable: false };
}

/** @type {(reason: string) => Outcome} */
const withoutResult = (reason) => ({ result: Buffer.alloc(0), details: { result_error: reason } });

/**
 * Repeats an accepted success, to add an error that came after it. This can start no retry.
 * @type {(error: ReturnType<typeof describe>) => Outcome}
 */
function lateError({ message, traceback }) {
  return { result: Buffer.alloc(0), details: { late_error: clip(traceback || message, 8192) } };
}

/** @type {(kind: string, message: string) => Outcome} */
function failure(kind, message) {
  return { error: { kind, message }, retryable: true };
}

/**
 * Describes a thrown value and its causes. An error's other properties are left out, because those of
 * an HTTP client's error can hold credentials.
 * @param {any} thrown
 */
function describe(thrown) {
  try {
    const chain = withCauses(thrown);
    const messages = chain.map((each) => text(each?.message ?? each));
    const stacks = chain.map((each, at) => shortStack(text(each?.stack ?? messages[at]), messages[at]));
    return {
      kind: clip(text(thrown?.name ?? 'Error'), 128),
      message: clip(messages.filter(Boolean).join(': '), 4096),
      traceback: stacks.join('\nCaused by: '),
    };
  } catch {
    return { kind: 'Error', message: 'the thrown value cannot be read', traceback: '' };
  }
}

/**
 * Describes an uncaught error that cannot be traced to one attempt. It loses its kind, on which a
 * retry policy could act.
 * @type {(error: ReturnType<typeof describe>) => ReturnType<typeof describe>}
 */
function uncertain({ kind, message, traceback }) {
  const note = 'an uncaught error may belong to another attempt';
  return { kind: 'uncaught-error', message: `${note}: ${kind}: ${message}`, traceback: `${note}:\n${traceback}` };
}

/** @param {any} thrown */
function withCauses(thrown) {
  const chain = new Set([thrown]);
  for (const each of chain) {
    const causes = [each?.cause];
    if (each instanceof AggregateError) causes.push(...each.errors.slice(0, CAUSES_MAX));
    // The handler threw `suppressed`, and then the clean-up of a `using` declaration threw `error`.
    if (each instanceof SuppressedError) causes.push(each.suppressed, each.error);
    for (const cause of causes) {
      if (cause != null && chain.size < CAUSES_MAX) chain.add(cause);
    }
  }
  return [...chain];
}

/**
 * Shortens the message first, so that a long one leaves room for the frames.
 * @type {(stack: string, message: string) => string}
 */
function shortStack(stack, message) {
  const shortened = stack.replace(message, () => clip(message, 1024));
  return clip(shortened, 6144);
}

/**
 * Masks secrets before the text is shortened, which could leave a part that no longer matches.
 * @param {unknown} value
 */
const text = (value) => mask(typeof value === 'string' ? value : inspect(value, { depth: 0 }));

/**
 * Also makes the string valid UTF-8.
 * @type {(string: string, bytes: number) => string}
 */
const clip = (string, bytes) => Buffer.from(string).toString('utf8', 0, bytes);

module.exports = { describe, failure, lateError, returned, uncertain };
