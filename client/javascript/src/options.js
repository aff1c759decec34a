// Validates a worker's options, and fills in their defaults.
'use strict';

const { CredentialFile } = require('./credentials.js');
const { describe } = require('./outcomes.js');

/** @import { Handler, WorkerEvent, WorkerOptions } from './types.js' */
/** @typedef {ReturnType<typeof configure>} Config */

const SLOTS_MAX = 10_000;
const NAMES_MAX = 1000;
/** @type {Record<string, number>} */
const UNITS_MS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

/** @param {WorkerOptions} options */
function configure(options) {
  const {
    handlers,
    endpoints = splitAddresses(process.env.TOCSIN_ENDPOINTS ?? ''),
    credentials = process.env.TOCSIN_CREDENTIALS,
    queues = ['default'],
    slots = 4,
    maxStuck = SLOTS_MAX,
    drainTimeoutMs = parseDrainTimeout(process.env.TOCSIN_DRAIN_TIMEOUT ?? ''),
    captureOutput = false,
    onEvent = warnOfProblems,
    ...others
  } = options ?? {};
  const [unknown] = Object.keys(others);
  if (unknown) throw new TypeError(`unknown option ${unknown}`);
  if (typeof onEvent !== 'function') throw new TypeError('onEvent: expected a function');
  const emit = guarded(onEvent);
  const file = credentials ? new CredentialFile(credentials, (warning) => emit({ warning })) : null;
  if (!file && !endpoints.length) {
    throw new Error('give endpoints or credentials, or set TOCSIN_ENDPOINTS or TOCSIN_CREDENTIALS');
  }
  return {
    handlers: functionsOf(handlers),
    endpoints: endpoints.length ? names('endpoints', endpoints) : null,
    credentials: file,
    queues: names('queues', queues),
    slots: slotCount('slots', slots),
    maxStuck: maxStuck === 'never' ? Infinity : Math.min(slotCount('maxStuck', maxStuck), slots),
    drainTimeoutMs: drainTimeout(drainTimeoutMs),
    captureOutput,
    emit,
  };
}

/** @param {string} text */
function splitAddresses(text) {
  return text.split(/[,\s]+/).filter(Boolean);
}

/** @param {string} text */
function parseDrainTimeout(text) {
  if (!text) return Infinity;
  const part = /(\d+(?:\.\d+)?)(ms|[smhd])/g;
  if (text.replace(part, '')) throw new Error('drain timeout: expected 0s to 30d, such as 20s');
  return [...text.matchAll(part)].reduce((sum, [, count, unit]) => sum + Number(count) * UNITS_MS[unit], 0);
}

/** @param {number} millis */
function drainTimeout(millis) {
  if (typeof millis !== 'number') throw new TypeError('drainTimeoutMs: expected a number');
  if (millis === Infinity || (millis >= 0 && millis <= 30 * UNITS_MS.d)) return millis;
  throw new RangeError('drain timeout: expected 0s to 30d');
}

/** @type {(option: string, count: number) => number} */
function slotCount(option, count) {
  if (Number.isInteger(count) && count >= 1 && count <= SLOTS_MAX) return count;
  throw new RangeError(`${option}: expected 1 to ${SLOTS_MAX}`);
}

/** @type {(option: string, values: string[]) => string[]} */
function names(option, values) {
  const areStrings = Array.isArray(values) && values.every((each) => each && typeof each === 'string');
  if (areStrings && values.length >= 1 && values.length <= NAMES_MAX) return [...values];
  throw new TypeError(`${option}: expected an array of 1 to ${NAMES_MAX} non-empty strings`);
}

/** @param {WorkerOptions['handlers']} handlers */
function functionsOf(handlers) {
  const entries = Object.entries(handlers ?? {}).filter(([, value]) => typeof value === 'function');
  if (Array.isArray(handlers) || !entries.length || entries.length > NAMES_MAX) {
    throw new TypeError(`handlers: expected an object with 1 to ${NAMES_MAX} functions`);
  }
  return /** @type {Record<string, Handler>} */ (Object.fromEntries(entries));
}

/** @param {WorkerEvent} event */
function warnOfProblems({ warning, error }) {
  if (warning) process.emitWarning(String(warning), 'TocsinWarning');
  if (error) process.emitWarning(`the worker has stopped: ${error}`, 'TocsinWarning');
}

/**
 * A listener that throws or rejects must not interrupt the worker.
 * @type {(listener: (event: WorkerEvent) => unknown) => (event: WorkerEvent) => void}
 */
function guarded(listener) {
  return async (event) => {
    try {
      await listener(event);
    } catch (error) {
      warnOfProblems({ warning: `onEvent failed: ${describe(error).message}` });
    }
  };
}

module.exports = { configure, drainTimeout, parseDrainTimeout, slotCount, splitAddresses };
