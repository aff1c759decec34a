// Posts log chunks to the nodes' web ports, which also know the runs that have left a node's memory.
'use strict';

const http = require('node:http');
const https = require('node:https');
const { json } = require('node:stream/consumers');
const { NODE_NAME } = require('./credentials.js');
const { describe } = require('./outcomes.js');

/** @import { Chunk } from './run-log.js' */
/** @import { CredentialFile } from './credentials.js' */
/** @typedef {{ reason: string, message: string }} Refusal */

const TIMEOUT_MS = 5000;
const FINAL_STATUSES = [400, 403, 404];

class WebPorts {
  #plainAgent = new http.Agent({ keepAlive: true });
  #tlsAgent = new https.Agent({ keepAlive: true });
  #closing = new AbortController();
  #turn = 0; // stays with a port for as long as it answers
  #credentials;

  /** @param {CredentialFile | null} credentials */
  constructor(credentials) {
    this.#credentials = credentials;
  }

  /**
   * Resolves with null once the chunk is stored, or with a refusal that every port would give.
   * Rejects if no port works.
   * @param {string[]} urls
   * @param {Chunk} chunk
   */
  async append(urls, chunk) {
    const fields = { ...chunk, fencing_token: Number(chunk.fencing_token), data: chunk.data.toString('base64') };
    const sorted = [...urls].sort();
    const problems = [];
    while (problems.length < sorted.length) {
      const url = sorted[this.#turn % sorted.length];
      try {
        return await refusalOf(await this.#post(url, JSON.stringify(fields)));
      } catch (error) {
        problems.push(`${url}: ${describe(error).message}`);
        this.#turn++;
      }
    }
    throw new Error(problems.join('; '));
  }

  close() {
    this.#closing.abort();
    this.#plainAgent.destroy();
    this.#tlsAgent.destroy();
  }

  /** @type {(base: string, body: string) => Promise<http.IncomingMessage>} */
  #post(base, body) {
    const file = this.#credentials?.read();
    const url = new URL(`${base.replace(/\/$/, '')}/v1/logs/append`);
    /** @type {https.RequestOptions} */
    const options = { method: 'POST', timeout: TIMEOUT_MS, signal: this.#closing.signal };
    if (file) {
      // The token goes only to a port that has a node's certificate, even on loopback.
      url.protocol = 'https:';
      options.ca = file.ca;
      options.servername = NODE_NAME;
      options.headers = { host: NODE_NAME, authorization: `Bearer ${file.token}` };
    }
    const request =
      url.protocol === 'https:'
        ? https.request(url, { ...options, agent: this.#tlsAgent })
        : http.request(url, { ...options, agent: this.#plainAgent });
    return new Promise((resolve, reject) => {
      request.on('response', resolve);
      request.on('error', reject);
      request.on('timeout', () => request.destroy(new Error('timed out')));
      request.setHeader('content-type', 'application/json');
      request.end(body);
    });
  }
}

/**
 * Throws if another port or a later try may succeed.
 * @param {http.IncomingMessage} response
 */
async function refusalOf(response) {
  const status = response.statusCode ?? 0;
  const { error } = /** @type {{ error?: Refusal }} */ (await json(response));
  if (status === 200) return null;
  if (!error) throw new Error(`HTTP status ${status}`);
  if (FINAL_STATUSES.includes(status) || error.reason === 'ARCHIVE_UNAVAILABLE') return error;
  throw new Error(error.message);
}

module.exports = { WebPorts };
