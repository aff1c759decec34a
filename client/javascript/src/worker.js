// Keeps a session with the leader, and applies its frames to the leases until the worker is drained.
// It follows docs/reference/worker-protocol.md. Only the command handles signals or exits the process.
'use strict';

const { randomUUID } = require('node:crypto');
const os = require('node:os');
const { setTimeout: sleep } = require('node:timers/promises');
const { version } = require('../package.json');
const { currentAttempt } = require('./attempt.js');
const { captureOutput } = require('./capture.js');
const { now, toMillis } = require('./clock.js');
const { Connection } = require('./connection.js');
const { Dialer } = require('./dialer.js');
const { Leases } = require('./leases.js');
const { describe, failure, lateError, uncertain } = require('./outcomes.js');
const { Session } = require('./session.js');
const { Uploader } = require('./uploader.js');
const { readUpstream } = require('./upstream.js');

/** @import { Attempt } from './attempt.js' */
/** @import { Config } from './options.js' */
/** @import { Assignments__Output as Assignments } from '#proto/Assignments' */
/** @import { CompletionAcks__Output as CompletionAcks } from '#proto/CompletionAcks' */
/** @import { Drain__Output as Drain } from '#proto/Drain' */
/** @import { HeartbeatAck__Output as HeartbeatAck } from '#proto/HeartbeatAck' */
/** @import { SessionResponse__Output as Frame } from '#proto/SessionResponse' */
/** @import { Welcome__Output as Welcome } from '#proto/Welcome' */

const TICK_MS = 50;
const END_AFTER_DEADLINE_MS = 5000; // for handlers, reports and logs, after a drain's deadline
const FLUSH_MS = 10_000; // for logs, after a drain's last report
const CLEAN_UP_MS = 5000; // for a handler, after its fault
const FAULT_DRAIN_MS = 300_000; // for the other handlers, unless the worker has a drain timeout
const FLUSH_BESIDE_HANDLER_MS = 1000; // for logs, while a reported handler may still run
const HELD_MAX = 10_000; // leases that a Hello or heartbeat can name

class Worker {
  #config;
  #dialer;
  #uploader;
  #leases = new Leases({
    execute: (attempt) => this.#execute(attempt),
    onFinished: (attempt) => this.#onFinished(attempt),
    onStuck: (attempt) => this.#onStuck(attempt),
  });
  #instanceId = randomUUID();
  #incarnation = '';
  /** @type {string[] | undefined} The credential's only queue, once a leader has chosen it. */
  #ownQueues;
  /** @type {Session | null} The latest stream. */
  #dialed = null;
  /** @type {Session | null} That stream, while the leader serves it. */
  #session = null;
  #drainReason = '';
  #drainDeadline = Infinity;
  #endDeadline = Infinity;
  #flushMs = FLUSH_MS;
  #ending = new AbortController();
  /** @type {Error | null} Why the worker drains itself. */
  #failure = null;

  /** @param {Config} config */
  constructor(config) {
    this.#config = config;
    this.#dialer = new Dialer(config);
    this.#uploader = new Uploader(config);
  }

  get #isEnding() {
    return this.#ending.signal.aborted;
  }

  /** Serves until the worker is drained. Rejects if it is refused or has failed. */
  async run() {
    const ticker = setInterval(() => this.#tick(), TICK_MS);
    const endCapture = this.#config.captureOutput ? captureOutput(() => this.#currentLog()) : null;
    try {
      while (!this.#isEnding) await this.#connect();
      if (this.#failure) throw this.#failure;
    } catch (error) {
      this.#config.emit({ error: describe(error).message });
      throw error;
    } finally {
      this.#ending.abort();
      clearInterval(ticker);
      this.#leases.abandon();
      this.#uploader.close();
      endCapture?.();
      await this.#leases.endSubprocesses();
    }
  }

  /** @param {string} reason */
  drain(reason, withinMs = Infinity) {
    if (this.#isEnding) return;
    if (!this.#drainReason) {
      this.#drainReason = reason;
      this.#config.emit({ draining: reason });
    }
    this.#drainDeadline = Math.min(this.#drainDeadline, now() + withinMs);
    this.#endDeadline = Math.min(this.#endDeadline, this.#drainDeadline + END_AFTER_DEADLINE_MS);
    this.#session?.sendDrain(this.#drainReason, this.#drainDeadline);
    this.#leases.drain();
  }

  /**
   * Fails the attempt in whose context an error would have ended the process. The others get a limited
   * time to finish, because one of them may be waiting for the callback that threw.
   * @type {import('./faults.js').OnFault}
   */
  onFault(kind, reason) {
    const attempt = currentAttempt.getStore();
    const error = attempt && !this.#leases.isAlone(attempt) ? uncertain(describe(reason)) : describe(reason);
    const run = attempt?.lease.run ?? null;
    this.#config.emit({ unhandled: run, ...error });
    if (attempt && this.#leases.isRunning(attempt)) {
      attempt.setFault(error);
      this.#leases.stop(attempt, failure(error.kind, error.message));
    } else if (attempt?.report?.result) {
      this.#config.emit({ warning: `run ${run} has succeeded, but an error followed: ${error.message}` });
      this.#leases.amend(attempt, lateError(error));
    }
    const { drainTimeoutMs } = this.#config;
    this.fail(kind, drainTimeoutMs < Infinity ? drainTimeoutMs : FAULT_DRAIN_MS);
  }

  /**
   * Drains the worker, after which `run` rejects.
   * @param {string} reason
   */
  fail(reason, withinMs = Infinity) {
    this.#failure ??= new Error(reason);
    this.drain(reason, withinMs);
  }

  async #connect() {
    const session = new Session(new Connection(this.#dialer.nextAddress(), this.#config));
    this.#dialed = session;
    const ending = await session.run(this.#hello(), (frame) => this.#receive(session, frame));
    this.#session = null;
    if (this.#isEnding) return;
    const pauseMs = this.#dialer.ended(ending);
    // While a lease lasts, a credential file that arrives late can still save its attempt.
    if (ending.error && this.#dialer.isRefused && !this.#leases.hasLiveLease()) throw ending.error;
    await sleep(pauseMs, null, { signal: this.#ending.signal }).catch(() => {});
  }

  #hello() {
    return {
      worker_id: `${os.hostname()}-${process.pid}`,
      instance_id: this.#instanceId,
      // A pod's host name is not that of its machine.
      machine: process.env.KUBERNETES_SERVICE_HOST ? '' : os.hostname(),
      sdk: `tocsin-javascript/${version}`,
      queues: this.#ownQueues ?? this.#config.queues,
      handlers: Object.keys(this.#config.handlers),
      features: ['params'],
      slots: this.#config.slots,
      held: this.#leases.held().map(({ lease }) => lease),
      incarnation: this.#incarnation,
    };
  }

  // Frames from the leader

  /** @type {(session: Session, frame: Frame) => void} */
  #receive(session, frame) {
    if (frame.welcome) this.#onWelcome(session, frame.welcome);
    else if (frame.assignments) this.#onAssignments(session, frame.assignments);
    else if (frame.heartbeat_ack) this.#onHeartbeatAck(session, frame.heartbeat_ack);
    else if (frame.completion_acks) this.#onCompletionAcks(frame.completion_acks);
    else if (frame.cancel) this.#leases.stop(this.#leases.find(frame.cancel.lease), { cancelled: true });
    else if (frame.drain) this.#onDrain(frame.drain);
  }

  /** @type {(session: Session, frame: Welcome) => void} */
  #onWelcome(session, frame) {
    const leases = this.#leases;
    if (frame.incarnation !== this.#incarnation) {
      leases.abandon();
      this.#uploader.dropAll('the cluster was restored or recreated');
      this.#incarnation = frame.incarnation;
    }
    if (frame.queues.length) this.#ownQueues = frame.queues;
    session.heartbeatIntervalMs = toMillis(frame.heartbeat_interval);
    this.#session = session;
    this.#dialer.welcomed();
    this.#config.emit({ leader: frame.node_id });
    for (const attempt of leases.held()) {
      if (attempt.report) session.sendReport(attempt);
    }
    if (this.#drainReason) session.sendDrain(this.#drainReason, this.#drainDeadline);
    for (const lease of frame.lost) leases.lose(leases.find(lease));
    for (const { lease } of frame.kept) leases.renew(leases.find(lease), session.helloAt);
    this.#sendHeartbeat();
    this.#sendCredit();
  }

  /** @type {(session: Session, frame: Assignments) => void} */
  #onAssignments(session, frame) {
    for (const item of frame.items) this.#leases.add(item);
    session.assignSeq = frame.seq;
    this.#sendHeartbeat(); // The handlers start when this is acknowledged.
    this.#sendCredit();
  }

  /** @type {(session: Session, frame: HeartbeatAck) => void} */
  #onHeartbeatAck(session, frame) {
    const leases = this.#leases;
    for (const lease of frame.lost) leases.lose(leases.find(lease));
    for (const { lease } of frame.cancels) leases.stop(leases.find(lease), { cancelled: true });
    const heartbeat = session.takeHeartbeat(frame.seq);
    if (!heartbeat) return;
    for (const attempt of heartbeat.attempts) leases.renew(attempt, heartbeat.sentAt);
  }

  /** @param {CompletionAcks} frame */
  #onCompletionAcks(frame) {
    const wasLimited = this.#leases.heldCount() + this.#config.slots > HELD_MAX;
    for (const { lease, outcome } of frame.items) {
      // An outcome that this release does not know is a number.
      const isApplied = String(outcome).endsWith('APPLIED');
      this.#leases.forget(lease, { isApplied });
      if (!isApplied) this.#config.emit({ discarded: lease?.run, outcome });
    }
    if (wasLimited) this.#sendCredit();
  }

  /** @param {Drain} frame */
  #onDrain({ reason, deadline }) {
    this.drain(reason || 'requested by an operator', deadline ? toMillis(deadline) : Infinity);
  }

  // Attempts

  /** @param {Attempt} attempt */
  async #execute(attempt) {
    const { emit, handlers } = this.#config;
    const { run, attempt: number } = attempt.lease;
    emit({ started: run, attempt: number });
    const log = this.#uploader.open(attempt.lease);
    const outcome = await attempt.execute(handlers[attempt.assignment.handler], log, (request) =>
      readUpstream(() => this.#session?.connection, request),
    );
    log.end({ failed: !outcome.result });
    if (outcome.error) {
      const { kind, message } = outcome.error;
      emit({ failed: run, attempt: number, kind, message, traceback: outcome.details?.traceback });
    } else {
      const { signalled_by, result_error } = outcome.details ?? {};
      const marks = { ...(signalled_by && { signalled_by }), ...(result_error && { result_error }) };
      emit({ [outcome.cancelled ? 'cancelled' : 'succeeded']: run, attempt: number, ...marks });
    }
    return outcome;
  }

  /** The log of the calling code's attempt, unless that belongs to another worker in this process. */
  #currentLog() {
    const attempt = currentAttempt.getStore();
    return attempt && this.#leases.isRunning(attempt) ? attempt.log : null;
  }

  /** @param {Attempt} attempt */
  #onFinished(attempt) {
    const isAbandoned = this.#leases.find(attempt.lease) !== attempt;
    if (!isAbandoned) this.#session?.sendReport(attempt);
    this.#sendCredit();
  }

  /** @param {Attempt} attempt */
  #onStuck(attempt) {
    const { emit, maxStuck, slots } = this.#config;
    emit({ stuck: attempt.lease.run, message: attempt.stopping().message });
    attempt.log?.end({ failed: true });
    const count = this.#leases.stuckCount();
    if (!this.#drainReason && count >= maxStuck) this.fail(`${count} of ${slots} slots are stuck`);
  }

  #sendCredit() {
    const freeSlots = this.#config.slots - this.#leases.takenSlots();
    const free = Math.max(0, Math.min(freeSlots, HELD_MAX - this.#leases.heldCount()));
    this.#session?.sendCredit(this.#drainReason ? 0 : free);
  }

  #sendHeartbeat() {
    this.#session?.sendHeartbeat(this.#leases.held(), this.#leases.stuckCount());
  }

  // Timers

  #tick() {
    const session = this.#session;
    this.#leases.enforceDeadlines({
      drainDeadline: this.#drainDeadline,
      drainMessage: `the worker is shutting down${this.#failure ? ` (${this.#failure.message})` : ''}`,
      isConnected: session !== null,
    });
    if (session) {
      const thirds = this.#leases.held().map((each) => each.leaseDurationMs / 3);
      if (now() - session.heartbeatAt >= Math.min(session.heartbeatIntervalMs, ...thirds)) this.#sendHeartbeat();
    }
    this.#uploader.tick(session?.connection);
    if (this.#failure) this.#giveUpOnFaulty();
    this.#endIfDrained();
  }

  /**
   * After an uncaught error, a handler may never return, but it may also still be working. Its retry
   * must not start beside it, so it is reported only when the process is about to exit.
   */
  #giveUpOnFaulty() {
    const isLastChance = now() >= this.#endDeadline - FLUSH_BESIDE_HANDLER_MS;
    const faulty = isLastChance ? this.#leases.faulty() : this.#leases.lastFaulty();
    if (!isLastChance && faulty.some((each) => now() < each.faultAt + CLEAN_UP_MS)) return;
    for (const attempt of faulty) {
      this.#flushMs = FLUSH_BESIDE_HANDLER_MS;
      attempt.giveUp();
    }
  }

  #endIfDrained() {
    const isDrained = this.#leases.isDrained();
    if (isDrained) this.#endDeadline = Math.min(this.#endDeadline, now() + this.#flushMs);
    const isOverdue = now() >= this.#endDeadline;
    if (isOverdue || (isDrained && this.#uploader.isIdle())) this.#ending.abort();
    if (!this.#isEnding) return;
    if (this.#session && !isOverdue) this.#session.end();
    else this.#dialed?.cancel();
  }
}

exports.Worker = Worker;
