// The attempts that a worker holds. A handler starts only once its lease is confirmed, is stopped when
// the lease ends, and has its report kept until that is acknowledged. This module sends no frames.
'use strict';

const { Attempt } = require('./attempt.js');
const { now } = require('./clock.js');
const { failure } = require('./outcomes.js');

/** @import { Assignment } from './attempt.js' */
/** @import { Lease__Output as Lease } from '#proto/Lease' */
/** @import { Outcome } from './outcomes.js' */
/**
 * @typedef {object} Owner
 * @property {(attempt: Attempt) => Promise<Outcome>} execute
 * @property {(attempt: Attempt) => void} onFinished
 * @property {(attempt: Attempt) => void} onStuck
 */

const STUCK_AFTER_MS = 10_000; // for a handler to clean up after its lease has ended

/** @param {Lease | null} lease */
const keyOf = (lease) => `${lease?.run} ${lease?.fencing_token}`;

class Leases {
  /** @type {Map<string, Attempt>} From their assignment until their report is acknowledged. */
  #held = new Map();
  /** @type {Set<Attempt>} Those whose handlers have not returned. */
  #running = new Set();
  /** @type {WeakSet<Attempt>} Those whose reports this incarnation of the cluster has applied. */
  #applied = new WeakSet();
  /** @type {Attempt | null} The attempt that started last, if no other was running then. */
  #alone = null;
  #isDraining = false;
  #owner;

  /** @param {Owner} owner */
  constructor(owner) {
    this.#owner = owner;
  }

  held() {
    return [...this.#held.values()];
  }

  heldCount() {
    return this.#held.size;
  }

  /** @param {Lease | null} lease */
  find(lease) {
    return this.#held.get(keyOf(lease));
  }

  /** @param {Attempt} attempt */
  isRunning(attempt) {
    return this.#running.has(attempt);
  }

  /**
   * Whether no other handler has run since this one started. Otherwise code in this attempt's async
   * context may be another's, because a shared connection keeps the context in which it was opened.
   * @param {Attempt} attempt
   */
  isAlone(attempt) {
    return this.#alone === attempt;
  }

  takenSlots() {
    return this.#running.size + this.#unstarted().length;
  }

  stuckCount() {
    return [...this.#running].filter((each) => each.isStuck).length;
  }

  hasLiveLease() {
    return this.held().some((each) => !each.isLost && now() < each.leaseDeadline);
  }

  isDrained() {
    return this.#isDraining && [...this.held(), ...this.#running].every((each) => each.isStuck && !each.report);
  }

  faulty() {
    return [...this.#running].filter((each) => each.fault);
  }

  /** Returns the running attempts with a fault, if a drain waits for nothing else. */
  lastFaulty() {
    const awaited = [...new Set([...this.held(), ...this.#running])].filter((each) => !each.isStuck || each.report);
    return awaited.every((each) => each.fault && !each.report) ? awaited : [];
  }

  /** @param {Assignment} assignment */
  add(assignment) {
    if (this.find(assignment.lease)) return;
    const attempt = new Attempt(assignment);
    for (const older of this.#held.values()) {
      if (older.lease.run === attempt.lease.run) this.lose(older);
    }
    this.#held.set(keyOf(attempt.lease), attempt);
    if (this.#isDraining) this.#finish(attempt, { released: true });
  }

  /**
   * Extends a lease. The first call confirms it, and starts the handler.
   * @param {Attempt | undefined} attempt
   * @param {number} sentAt
   */
  renew(attempt, sentAt) {
    if (!attempt || attempt.isLost || attempt.report) return;
    attempt.renew(sentAt);
    if (now() >= attempt.leaseDeadline) this.lose(attempt);
    else if (!this.#running.has(attempt)) this.#start(attempt);
  }

  /**
   * Stops a running handler, or reports an attempt that has not started.
   * @param {Attempt | undefined} attempt
   * @param {Outcome} outcome
   */
  stop(attempt, outcome) {
    if (!attempt || attempt.stopped || attempt.report) return;
    if (this.#running.has(attempt)) attempt.abort(outcome);
    else this.#finish(attempt, outcome.cancelled ? outcome : { released: true });
  }

  /** @param {Attempt | undefined} attempt */
  lose(attempt) {
    if (!attempt || attempt.isLost) return;
    attempt.isLost = true;
    attempt.stuckAt = now() + STUCK_AFTER_MS;
    this.stop(attempt, failure(this.#isDraining ? 'draining' : 'lease-lost', 'the lease has ended'));
    // Without a lease, the retry no longer waits for the handler to end.
    if (this.#running.has(attempt)) attempt.subprocesses.end();
  }

  /**
   * @param {Lease | null} lease
   * @param {{ isApplied: boolean }} acknowledgement
   */
  forget(lease, { isApplied }) {
    const attempt = this.find(lease);
    this.#held.delete(keyOf(lease));
    if (!attempt || !isApplied) return;
    this.#applied.add(attempt);
    this.#reportLate(attempt);
  }

  /**
   * Adds to an attempt's success, once.
   * @param {Attempt} attempt
   * @param {Outcome} report
   */
  amend(attempt, report) {
    attempt.lateReport ??= report;
    this.#reportLate(attempt);
  }

  /** Stops every handler, and discards all leases and reports. */
  abandon() {
    this.#held.clear();
    this.#applied = new WeakSet();
    for (const attempt of this.#running) this.lose(attempt);
  }

  /** Resolves when the subprocesses of the abandoned handlers have ended. */
  async endSubprocesses() {
    await Promise.all([...this.#running].map((each) => each.subprocesses.end()));
  }

  drain() {
    this.#isDraining = true;
    for (const attempt of this.#unstarted()) this.#finish(attempt, { released: true });
  }

  /** @param {{ drainDeadline: number, drainMessage: string, isConnected: boolean }} worker */
  enforceDeadlines({ drainDeadline, drainMessage, isConnected }) {
    const time = now();
    for (const attempt of this.#running) {
      if (attempt.isLost) this.#checkStuck(attempt, isConnected);
      else if (time >= attempt.leaseDeadline) this.lose(attempt);
      else if (time >= attempt.timeoutAt) this.stop(attempt, failure('timed-out', 'the attempt timed out'));
      else if (time >= drainDeadline) this.stop(attempt, failure('draining', drainMessage));
    }
  }

  #unstarted() {
    return this.held().filter((each) => !each.report && !this.#running.has(each));
  }

  /** @param {Attempt} attempt */
  async #start(attempt) {
    this.#alone = this.#running.size ? null : attempt;
    this.#running.add(attempt);
    const outcome = await this.#owner.execute(attempt);
    this.#running.delete(attempt);
    this.#finish(attempt, outcome);
  }

  /**
   * @param {Attempt} attempt
   * @param {Outcome} outcome
   */
  #finish(attempt, outcome) {
    attempt.report = outcome;
    this.#owner.onFinished(attempt);
  }

  /**
   * The second report has no result, so it must wait until the first is applied.
   * @param {Attempt} attempt
   */
  #reportLate(attempt) {
    const { lateReport } = attempt;
    if (!lateReport || attempt.report === lateReport || !this.#applied.has(attempt)) return;
    this.#held.set(keyOf(attempt.lease), attempt);
    this.#finish(attempt, lateReport);
  }

  /**
   * A promise cannot be killed, so only a restart frees the slot of a handler that ignores its signal.
   * @param {Attempt} attempt
   * @param {boolean} isConnected
   */
  #checkStuck(attempt, isConnected) {
    // A new leader would allow the lease its full duration again, and could still accept a result.
    if (!isConnected && !this.#isDraining) attempt.stuckAt = now() + attempt.leaseDurationMs + STUCK_AFTER_MS;
    if (attempt.isStuck || now() < attempt.stuckAt) return;
    attempt.isStuck = true;
    this.#owner.onStuck(attempt);
  }
}

module.exports = { Leases };
