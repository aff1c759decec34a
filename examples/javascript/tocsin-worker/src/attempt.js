// One attempt: its lease's deadline, the call of its handler, and requests to stop it.
'use strict';

const { AsyncLocalStorage } = require('node:async_hooks');
const { format } = require('node:util');
const { now, toMillis } = require('./clock.js');
const { describe, failure, success } = require('./outcomes.js');

/** @import { Context, Handler } from './types.js' */
/** @import { Lease__Output as Lease } from '#proto/Lease' */
/** @import { Outcome } from './outcomes.js' */
/** @import { RunLog } from './run-log.js' */
/** @typedef {import('#proto/Assignments')._tocsin_v1_Assignments_Item__Output} Assignment */

/**
 * The attempt whose handler started the calling code.
 * @type {AsyncLocalStorage<Attempt | undefined>}
 */
const currentAttempt = new AsyncLocalStorage();

class Attempt {
  leaseDeadline = 0;
  timeoutAt = Infinity;
  stuckAt = Infinity;
  describedAt = 0; // when a heartbeat last listed it as stopping
  isLost = false;
  isStuck = false;
  /** @type {Outcome | null} The outcome that a stop request asks for. */
  stopped = null;
  /** @type {Outcome | null} */
  report = null;
  /** @type {RunLog | null} */
  log = null;
  /** @type {{ reason: unknown } | null} The first rejection that its handler left unhandled. */
  unhandled = null;
  #stoppedAt = 0;
  #control = new AbortController();

  /** @param {Assignment} assignment */
  constructor(assignment) {
    this.assignment = assignment;
    this.lease = { .../** @type {Lease} */ (assignment.lease) };
    this.leaseDurationMs = toMillis(assignment.lease_duration);
  }

  /** @param {number} sentAt When the frame that the leader has acknowledged was sent. */
  renew(sentAt) {
    const marginMs = Math.min(1000, this.leaseDurationMs / 10);
    this.leaseDeadline = sentAt + this.leaseDurationMs - marginMs;
  }

  /**
   * Calls the handler. Never rejects.
   * @param {Handler} handler
   * @param {RunLog} log
   * @returns {Promise<Outcome>}
   */
  async execute(handler, log) {
    this.log = log;
    this.timeoutAt = now() + toMillis(this.assignment.attempt_timeout);
    /** @type {Context['log']} */
    const logLine = (...values) => log.write(Buffer.from(`${format(...values)}\n`));
    const context = /** @type {Context} */ ({ ...this.assignment, signal: this.#control.signal, log: logLine });
    try {
      const result = await currentAttempt.run(this, async () => handler(this.#input(), context));
      if (this.unhandled) throw this.unhandled.reason;
      return success(result);
    } catch (error) {
      const { kind, message, traceback } = describe(error);
      logLine(traceback);
      return { ...(this.stopped ?? failure(kind, message)), details: { traceback } };
    }
  }

  /** @param {Outcome} outcome What to report if the handler now throws. */
  abort(outcome) {
    this.stopped = outcome;
    this.#stoppedAt = now();
    const reason = new DOMException(outcome.error?.message ?? 'the run was cancelled', 'AbortError');
    currentAttempt.run(this, () => this.#control.abort(reason));
  }

  /** Describes an aborted handler that still runs. */
  stopping() {
    const seconds = Math.round((now() - this.#stoppedAt) / 1000);
    const kind = this.stopped?.error?.kind;
    return {
      lease: this.lease,
      message: `${this.#control.signal.reason.message}, but the handler had not stopped ${seconds} s later`,
      interrupted: kind === 'draining' || kind === 'lease-lost',
    };
  }

  #input() {
    const { payload, params } = this.assignment;
    const args = payload.length ? JSON.parse(payload.toString()) : {};
    return params ? { ...args, ...JSON.parse(params) } : args;
  }
}

module.exports = { Attempt, currentAttempt };
