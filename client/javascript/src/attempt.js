// One attempt: its lease's deadline, the call of its handler, and requests to stop it.
'use strict';

const { AsyncLocalStorage } = require('node:async_hooks');
const { subscribe } = require('node:diagnostics_channel');
const { setImmediate: nextTurn } = require('node:timers/promises');
const { now, toMillis } = require('./clock.js');
const { formatLine, parse } = require('./json.js');
const { describe, failure, returned } = require('./outcomes.js');
const { StopSignal } = require('./stop-signal.js');
const { Subprocesses } = require('./subprocesses.js');
const { Upstream } = require('./upstream.js');

/** @import { ChildProcess } from 'node:child_process' */
/** @import { Context, Handler } from './types.js' */
/** @import { Lease__Output as Lease } from '#proto/Lease' */
/** @import { Outcome } from './outcomes.js' */
/** @import { Read } from './upstream.js' */
/** @import { RunLog } from './run-log.js' */
/** @typedef {import('#proto/Assignments')._tocsin_v1_Assignments_Item__Output} Assignment */

/** @type {Record<string, string>} The value of `signalled_by`, by the kind of a stop's error. */
const STOP_NAMES = { draining: 'drain', 'timed-out': 'timeout', 'lease-lost': 'lost lease' };
const PERIOD_FIELDS = ['covers_from_time', 'covers_to_time', 'covers_count'];
const UNFINISHED =
  'the handler saw its signal aborted, and returned; if it had done all its work, it must call finished()';

/**
 * The attempt whose handler started the calling code.
 * @type {AsyncLocalStorage<Attempt | undefined>}
 */
const currentAttempt = new AsyncLocalStorage();

subscribe('child_process', (message) => {
  currentAttempt.getStore()?.subprocesses.add(/** @type {{ process: ChildProcess }} */ (message).process);
});

/**
 * Calls a function whenever a property is read.
 * @type {(object: object, name: string, callback: () => void) => void}
 */
function onRead(object, name, callback) {
  let value = Reflect.get(object, name);
  Object.defineProperty(object, name, {
    enumerable: true,
    get() {
      callback();
      return value;
    },
    set(other) {
      value = other;
    },
  });
}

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
  /** @type {Outcome | null} The report of the first uncaught error after its success. */
  lateReport = null;
  /** @type {RunLog | null} */
  log = null;
  /** @type {ReturnType<typeof describe> | null} The first error that would have ended the process. */
  fault = null;
  faultAt = Infinity;
  /** Ends `execute` without waiting for the handler. Only for a process that is about to exit. */
  giveUp = () => {};
  subprocesses = new Subprocesses();
  #isFinished = false;
  #hasReadTime = false;
  #hasReadPeriod = false;
  #stoppedAt = 0;
  #stop = new StopSignal();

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
   * @param {Read} readUpstream
   * @returns {Promise<Outcome>}
   */
  async execute(handler, log, readUpstream) {
    this.log = log;
    this.timeoutAt = now() + toMillis(this.assignment.attempt_timeout);
    /** @type {Outcome} */
    const outcome = await new Promise((resolve) => {
      this.giveUp = () => resolve({});
      this.#call(handler, readUpstream).then(resolve);
    });
    await nextTurn(); // Node.js reports a rejection that the handler left behind only now.
    // The report lets the retry start.
    if (this.stopped && (this.fault || !outcome.result)) await this.subprocesses.end();
    if (this.fault) return this.#failure(this.fault);
    const ignoredPeriod = outcome.result && this.#hasReadTime && !this.#hasReadPeriod;
    return ignoredPeriod ? { ...outcome, ignored_period: true } : outcome;
  }

  /**
   * Records an error that would have ended the process. The attempt then fails however it ends.
   * @param {ReturnType<typeof describe>} error
   */
  setFault(error) {
    if (this.fault) return;
    this.fault = error;
    this.faultAt = now();
    this.#logLine(error.traceback);
  }

  /** @param {Outcome} outcome What to report if the handler now throws. */
  abort(outcome) {
    this.stopped = outcome;
    this.#stoppedAt = now();
    this.subprocesses.trace();
    currentAttempt.run(this, () => this.#stop.abort(this.#stopMessage));
  }

  /** Describes an aborted handler that still runs. */
  stopping() {
    const seconds = Math.round((now() - this.#stoppedAt) / 1000);
    const kind = this.stopped?.error?.kind;
    return {
      lease: this.lease,
      message: `${this.#stopMessage}, but the handler had not stopped ${seconds} s later`,
      stack: this.fault?.traceback,
      interrupted: kind === 'draining' || kind === 'lease-lost',
    };
  }

  get #stopMessage() {
    return this.stopped?.error?.message ?? 'the run was cancelled';
  }

  /** @type {(handler: Handler, readUpstream: Read) => Promise<Outcome>} */
  async #call(handler, readUpstream) {
    try {
      const call = async () => handler(this.#input(), this.#context(readUpstream));
      return this.#returned(await currentAttempt.run(this, call));
    } catch (thrown) {
      const error = describe(thrown);
      if (!this.fault) this.#logLine(error.traceback);
      return this.#failure(error);
    }
  }

  /** @type {(result: unknown) => Outcome} */
  #returned(result) {
    if (!this.stopped || this.fault) return returned(result);
    const { error } = this.stopped;
    const isSeen = this.#stop.isSeen || this.subprocesses.wereSignalled;
    if (isSeen && !this.#isFinished) {
      return error?.kind ? failure(error.kind, `${error.message}: ${UNFINISHED}`) : this.stopped;
    }
    const outcome = returned(result);
    if (outcome.error) return this.stopped;
    const cause = STOP_NAMES[error?.kind ?? ''] ?? 'cancellation';
    return { ...outcome, details: { ...outcome.details, signalled_by: cause } };
  }

  /** @type {(error: ReturnType<typeof describe>) => Outcome} */
  #failure({ kind, message, traceback }) {
    return { ...(this.stopped ?? failure(kind, message)), details: { traceback } };
  }

  /** @param {Read} readUpstream */
  #context(readUpstream) {
    const { run, fencing_token } = this.lease;
    /** @type {Read} */
    const read = (request) => readUpstream({ run, fencing_token, ...request });
    const context = /** @type {Context} */ ({
      ...this.assignment,
      signal: this.#stop.signal,
      log: (...values) => this.#logLine(formatLine(values)),
      upstream: async () => new Upstream(read, await read({})),
      finished: () => {
        this.#isFinished = true;
      },
    });
    // A handler that reads its own time but not its period does none of the run's other times.
    onRead(context, 'nominal_time', () => {
      this.#hasReadTime = true;
    });
    for (const name of PERIOD_FIELDS) {
      onRead(context, name, () => {
        this.#hasReadPeriod = true;
      });
    }
    return context;
  }

  /** @param {string} line */
  #logLine(line) {
    this.log?.write(Buffer.from(`${line}\n`));
  }

  #input() {
    const { payload, params } = this.assignment;
    const args = payload.length ? parse(payload.toString()) : {};
    return params ? { ...args, ...parse(params) } : args;
  }
}

exports.Attempt = Attempt;
exports.currentAttempt = currentAttempt;
