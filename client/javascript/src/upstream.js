// What a run that `after` started can read of its upstream run. Whatever is missing throws.
'use strict';

const { setTimeout: sleep } = require('node:timers/promises');
const { status } = require('@grpc/grpc-js');
const { errorReason } = require('./api.js');
const { now } = require('./clock.js');
const { parse } = require('./json.js');

/** @import { ServiceError } from '@grpc/grpc-js' */
/** @import { Connection } from './connection.js' */
/** @import { GetUpstreamRequest as Request } from '#proto/GetUpstreamRequest' */
/** @import { GetUpstreamResponse__Output as Response } from '#proto/GetUpstreamResponse' */
/** @typedef {(request: Request) => Promise<Response>} Read */

const READ_WITHIN_MS = 30_000; // It outlasts an election.
const RETRY_AFTER_MS = 200;
const TRANSIENT = [status.UNAVAILABLE, status.DEADLINE_EXCEEDED, status.CANCELLED, status.RESOURCE_EXHAUSTED];

class ResultUnavailable extends Error {
  name = 'ResultUnavailable';
}

/**
 * Sends one request, and repeats it while the worker changes its node.
 * @param {() => Connection | undefined} currentConnection
 * @param {Request} request
 * @returns {Promise<Response>}
 */
async function readUpstream(currentConnection, request) {
  const deadline = now() + READ_WITHIN_MS;
  let problem = 'the worker has no session';
  while (now() < deadline) {
    try {
      const response = await currentConnection()?.getUpstream(request);
      if (response) return response;
    } catch (thrown) {
      const error = /** @type {ServiceError} */ (thrown);
      if (errorReason(error.metadata) === 'UPSTREAM_UNAVAILABLE') throw new ResultUnavailable(error.details);
      if (!TRANSIENT.includes(error.code)) throw error;
      problem = error.message;
    }
    await sleep(RETRY_AFTER_MS);
  }
  throw new Error(`cannot read the upstream run: ${problem}`);
}

class Outcome {
  #message;

  /** @param {Response['outcomes'][number]} message */
  constructor(message) {
    this.#message = message;
    this.run = message.run;
    this.state = String(message.state).replace('RUN_STATE_', '');
    this.error = this.state === 'SUCCEEDED' ? null : { kind: '', message: '', ...message.error };
  }

  get result() {
    const { result, result_error: reason } = this.#message;
    if (this.error)
      throw new ResultUnavailable(`${this.run} is ${this.state}, so has no result: ${this.error.message}`);
    if (reason) throw new ResultUnavailable(`${this.run} succeeded, but its result is missing: ${reason}`);
    return result.length ? parsed(result, `the result of ${this.run}`) : null;
  }
}

class Upstream extends Outcome {
  #read;
  #response;

  /**
   * @param {Read} read
   * @param {Response} response
   */
  constructor(read, response) {
    super(response.outcomes[0]);
    this.#read = read;
    this.#response = response;
  }

  get args() {
    const { payload, params } = this.#response;
    const args = payload.length ? parsed(payload, `the payload of ${this.run}`) : {};
    if (typeof args !== 'object' || args === null || Array.isArray(args)) {
      throw new ResultUnavailable(`the payload of ${this.run} is not a JSON object of arguments`);
    }
    return { ...args, ...parse(params || '{}') };
  }

  /** @param {string | number} name */
  async part(name) {
    const [found] = (await this.#read({ part: String(name) })).outcomes;
    if (!found) throw new ResultUnavailable(`${this.run} has no part ${name} on record`);
    return new Outcome(found);
  }

  /** @returns {AsyncGenerator<[string, Outcome]>} */
  async *parts() {
    let token = '';
    do {
      const page = await this.#read({ page_token: token });
      for (const each of page.outcomes) yield [each.run.slice(each.run.lastIndexOf('@') + 1), new Outcome(each)];
      token = page.next_page_token;
    } while (token);
  }
}

/** @type {(data: Buffer, subject: string) => any} */
function parsed(data, subject) {
  try {
    return parse(data.toString());
  } catch {
    throw new ResultUnavailable(`${subject} is not JSON`);
  }
}

module.exports = { Upstream, readUpstream };
