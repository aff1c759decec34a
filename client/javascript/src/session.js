// One stream to a node: its sequence numbers, the frames that a worker sends, and how it ends.
'use strict';

const { now, toDuration } = require('./clock.js');

/** @import { StatusObject } from '@grpc/grpc-js' */
/** @import { Attempt } from './attempt.js' */
/** @import { Connection } from './connection.js' */
/** @import { Hello } from '#proto/Hello' */
/** @import { Redirect__Output as Redirect } from '#proto/Redirect' */
/** @import { SessionRequest } from '#proto/SessionRequest' */
/** @import { SessionResponse__Output as Frame } from '#proto/SessionResponse' */
/** @typedef {{ redirect?: Redirect, error?: Error & Partial<StatusObject> }} Ending */

const SILENCE_MS = 3000;
const STOPPING_MAX = 32; // handlers that one heartbeat can describe

class Session {
  helloAt = now();
  heartbeatAt = 0;
  heartbeatIntervalMs = 0;
  assignSeq = '0';
  #heartbeatSeq = 0;
  #reportSeq = 0;
  /** @type {Map<string, { attempts: Attempt[], sentAt: number }>} */
  #heartbeats = new Map();
  #stream;

  /** @param {Connection} connection */
  constructor(connection) {
    this.connection = connection;
    this.#stream = connection.openSession();
  }

  /**
   * Passes on frames until the stream ends, and then closes the connection.
   * @param {Hello} hello
   * @param {(frame: Frame) => void} receive
   * @returns {Promise<Ending>}
   */
  async run(hello, receive) {
    const silence = setTimeout(() => this.#stream.destroy(new Error('the node does not answer')), SILENCE_MS);
    this.#stream.on('error', () => {}); // Cancelling emits one after the loop has ended.
    try {
      this.#send({ hello });
      for await (const frame of this.#stream) {
        silence.refresh();
        if (frame.redirect) return { redirect: frame.redirect };
        receive(frame);
      }
      return {};
    } catch (error) {
      return { error: /** @type {Error} */ (error) };
    } finally {
      clearTimeout(silence);
      this.cancel();
      this.connection.close();
    }
  }

  /** Closes the worker's side, which the leader answers by ending the stream. */
  end() {
    this.#stream.end();
  }

  cancel() {
    this.#stream.cancel();
  }

  /** @param {number} slots */
  sendCredit(slots) {
    this.#send({ credit: { slots, seen_assign_seq: this.assignSeq } });
  }

  /**
   * @param {Attempt[]} held
   * @param {number} stuck
   */
  sendHeartbeat(held, stuck) {
    const attempts = held.filter((each) => !each.isLost);
    const seq = String(++this.#heartbeatSeq);
    this.heartbeatAt = now();
    this.#heartbeats.set(seq, { attempts, sentAt: this.heartbeatAt });

    const stopped = held.filter((each) => each.stopped && !each.report);
    const described = stopped.sort((a, b) => a.describedAt - b.describedAt).slice(0, STOPPING_MAX);
    for (const attempt of described) attempt.describedAt = this.heartbeatAt;

    const items = attempts.map(({ lease }) => ({ lease }));
    this.#send({ heartbeat: { seq, items, stuck, stopping: described.map((each) => each.stopping()) } });
  }

  /**
   * Returns the heartbeat that an acknowledgement answers. A keepalive answers none.
   * @param {string} seq
   */
  takeHeartbeat(seq) {
    const heartbeat = this.#heartbeats.get(seq);
    this.#heartbeats.delete(seq);
    return heartbeat;
  }

  /** @param {Attempt} attempt */
  sendReport({ lease, report }) {
    this.#send({ completions: { seq: ++this.#reportSeq, items: [{ lease, ...report }] } });
  }

  /**
   * @param {string} reason
   * @param {number} deadline
   */
  sendDrain(reason, deadline) {
    const left = deadline < Infinity ? toDuration(Math.max(0, deadline - now())) : null;
    this.#send({ drain: { reason, deadline: left } });
  }

  /** @param {SessionRequest} frame */
  #send(frame) {
    if (this.#stream.writable) this.#stream.write(frame);
  }
}

exports.Session = Session;
