// Examines what a handler returns: whether its work is done, and how to store it without loss.
'use strict';

const { types } = require('node:util');

const LAZY = /Generator$|Iterator Helper$/;
const KEY_TYPES = ['string', 'number', 'bigint', 'boolean'];

/**
 * Names the first promise or generator in a value or its nested collections, if there is one.
 * @type {(value: unknown) => string | undefined}
 */
function unfinishedWork(value) {
  /** @type {Set<any>} */
  const found = new Set([value]);
  for (const each of found) {
    if (typeof each?.then === 'function') return 'Promise';
    if (LAZY.test(typeName(each))) return typeName(each);
    for (const member of membersOf(each)) {
      if (typeof member === 'object') found.add(member);
    }
  }
  return undefined;
}

/**
 * Another class's instance, such as a client, can hold promises that are not the handler's work.
 * @type {(value: any) => Iterable<unknown>}
 */
function membersOf(value) {
  if (value === null || typeof value !== 'object') return [];
  if (Array.isArray(value) || types.isMap(value) || types.isSet(value)) return value.values();
  return [Object.prototype, null].includes(Object.getPrototypeOf(value)) ? Object.values(value) : [];
}

/**
 * A replacer for `JSON.stringify`. It converts maps and sets, and throws for the other values that
 * would become `null` or `{}`.
 * @this {any}
 * @param {string} key
 * @param {any} value
 */
function lossless(key, value) {
  if (typeof value === 'number' && !Number.isFinite(value)) throw new TypeError(`got ${value}`);
  if (value === null && types.isDate(this[key])) throw new TypeError('got an Invalid Date');
  if (value === null || typeof value !== 'object' || Array.isArray(value)) return value;
  if (types.isSet(value)) return [...value];
  if (types.isMap(value)) return asObject(value);
  const isOpaque = typeName(value) !== 'Object' && !types.isBoxedPrimitive(value) && !Object.keys(value).length;
  if (isOpaque || value instanceof Error) throw new TypeError(`got a value of type ${typeName(value)}`);
  return value;
}

/** @param {ReadonlyMap<any, unknown>} map */
function asObject(map) {
  const keys = [...map.keys()];
  if (!keys.every((key) => KEY_TYPES.includes(typeof key)) || new Set(keys.map(String)).size < keys.length) {
    throw new TypeError('got a Map whose keys cannot be written as distinct strings');
  }
  return Object.fromEntries(map);
}

/** @param {unknown} value */
const typeName = (value) => Object.prototype.toString.call(value).slice('[object '.length, -1);

module.exports = { lossless, unfinishedWork };
