// Chooses which node to dial next and when, and notices that the cluster refuses the worker.
'use strict';

const { status } = require('@grpc/grpc-js');
const { retryDelayMs } = require('./api.js');
const { now, toMillis } = require('./clock.js');

/** @import { Config } from './options.js' */
/** @import { Ending } from './session.js' */

const REFUSALS = [status.INVALID_ARGUMENT, status.UNAUTHENTICATED, status.PERMISSION_DENIED, status.UNIMPLEMENTED];
const PAUSE_STEP_MS = 50;
const PAUSE_MS_MAX = 300;
const BUSY_DELAY_MS_MAX = 600_000;
const WARN_AFTER_MS = 10_000;

class Dialer {
  #config;
  #address = ''; // of the last dial
  #leader = '';
  #turn = 0;
  #failureCount = 0; // since the last session
  #refusalCount = 0; // in a row
  #warnAt = Infinity;
  #problem = '';

  /** @param {Config} config */
  constructor(config) {
    this.#config = config;
  }

  get isRefused() {
    return this.#refusalCount >= 2;
  }

  nextAddress() {
    this.#address = this.#leader || this.#nextEndpoint();
    return this.#address;
  }

  welcomed() {
    this.#failureCount = 0;
    this.#refusalCount = 0;
    this.#problem = '';
  }

  /**
   * Returns the milliseconds to wait before the next dial.
   * @param {Ending} ending
   */
  ended({ redirect, error }) {
    if (this.#failureCount++ === 0) this.#warnAt = now() + WARN_AFTER_MS;
    if (!redirect) this.#refusalCount = REFUSALS.includes(error?.code ?? status.OK) ? this.#refusalCount + 1 : 0;
    this.#report(error);
    const busyForMs = error?.code === status.RESOURCE_EXHAUSTED ? retryDelayMs(error.metadata) : null;
    if (busyForMs !== null) {
      this.#leader = this.#address;
      return Math.min(Math.max(busyForMs, PAUSE_STEP_MS), BUSY_DELAY_MS_MAX);
    }
    this.#leader = redirect?.leader_address ?? '';
    if (this.#leader) return PAUSE_STEP_MS;
    if (redirect?.retry_after) return toMillis(redirect.retry_after);
    return Math.min(this.#failureCount * PAUSE_STEP_MS, PAUSE_MS_MAX);
  }

  #nextEndpoint() {
    const addresses = this.#config.endpoints ?? this.#config.credentials?.read().endpoints ?? [];
    return addresses[this.#turn++ % addresses.length];
  }

  /** @param {Error} [error] */
  #report(error) {
    if (error && !this.#problem) this.#config.emit({ retrying: error.message });
    if (error) this.#problem = error.message;
    if (now() < this.#warnAt) return;
    this.#warnAt = Infinity;
    this.#config.emit({ warning: `cannot reach a leader, and still trying: ${this.#problem || 'no node leads'}` });
  }
}

module.exports = { Dialer };
