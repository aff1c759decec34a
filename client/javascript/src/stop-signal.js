// A handler's AbortSignal, and whether the handler can have seen it aborted.
'use strict';

const { getEventListeners } = require('node:events');

class StopSignal {
  /** The abort reached the handler, or a call to which it gave the signal. */
  isSeen = false;
  /** @type {Error | undefined} */
  #reason;
  #control = new AbortController();

  /** A real AbortSignal, as `fetch` requires. */
  signal = Object.defineProperties(this.#control.signal, {
    aborted: { get: () => this.#read() !== undefined, configurable: true },
    reason: { get: () => this.#read(), configurable: true },
    throwIfAborted: { value: () => this.#throwIfAborted(), configurable: true, writable: true },
  });

  /** @param {string} message */
  abort(message) {
    this.#reason = new DOMException(message, 'AbortError');
    this.isSeen = getEventListeners(this.signal, 'abort').length > 0 || hasDerivedSignals(this.signal);
    this.#control.abort(this.#reason);
  }

  #read() {
    this.isSeen ||= this.#reason !== undefined;
    return this.#reason;
  }

  #throwIfAborted() {
    if (this.#read()) throw this.#reason;
  }
}

/**
 * `AbortSignal.any` adds no listener, and Node.js has no public way to find its signals.
 * @param {any} signal
 */
function hasDerivedSignals(signal) {
  const key = Object.getOwnPropertySymbols(signal).find((each) => each.description === 'kDependantSignals');
  return key !== undefined && signal[key]?.size > 0;
}

module.exports = { StopSignal };
