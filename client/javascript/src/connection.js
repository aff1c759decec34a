// A gRPC connection to one node, and the calls that a worker makes on it.
'use strict';

const grpc = require('@grpc/grpc-js');
const { LogService, RunService, WorkerService } = require('./api.js');

/** @import { Chunk } from './run-log.js' */
/** @import { Config } from './options.js' */
/** @import { GetUpstreamRequest } from '#proto/GetUpstreamRequest' */
/** @import { GetUpstreamResponse__Output as GetUpstreamResponse } from '#proto/GetUpstreamResponse' */

const CALL_TIMEOUT_MS = 5000;

class Connection {
  #credentials;
  #workers;
  #logs;
  #runs;

  /**
   * @param {string} address
   * @param {Config} config
   */
  constructor(address, { credentials }) {
    const file = credentials?.read();
    const security = file ? grpc.credentials.createSsl(Buffer.from(file.ca)) : grpc.credentials.createInsecure();
    /** @type {grpc.ChannelOptions} */
    const options = {
      'grpc.enable_http_proxy': 0, // A web proxy in the environment is meant for the handlers.
      'grpc.use_local_subchannel_pool': 1, // The shared pool would reuse a connection that has gone silent.
    };
    if (file) {
      options['grpc.ssl_target_name_override'] = file.serverName;
      options['grpc.default_authority'] = file.serverName;
    }
    this.#credentials = credentials;
    this.#workers = new WorkerService(address, security, options);
    this.#logs = new LogService(address, security, { channelOverride: this.#workers.getChannel() });
    this.#runs = new RunService(address, security, { channelOverride: this.#workers.getChannel() });
  }

  openSession() {
    return this.#workers.Session(this.#metadata());
  }

  /**
   * @param {Chunk[]} chunks
   * @returns {Promise<boolean[]>} Whether each chunk was stored.
   */
  appendLogs(chunks) {
    return new Promise((resolve, reject) => {
      this.#logs.AppendLogs({ chunks }, this.#metadata(), timeLimit(), (error, response) => {
        if (response) resolve(response.stored);
        else reject(error);
      });
    });
  }

  /** @returns {Promise<string[]>} The web URLs that store logs. A cluster may have none. */
  logStores() {
    return new Promise((resolve, reject) => {
      this.#logs.LocateLog({ stale_ok: true }, this.#metadata(), timeLimit(), (error, response) => {
        if (response) resolve(Object.values(response.stores));
        else reject(error);
      });
    });
  }

  /**
   * @param {GetUpstreamRequest} request
   * @returns {Promise<GetUpstreamResponse>}
   */
  getUpstream(request) {
    return new Promise((resolve, reject) => {
      this.#runs.GetUpstream(request, this.#metadata(), timeLimit(), (error, response) => {
        if (response) resolve(response);
        else reject(error);
      });
    });
  }

  close() {
    this.#workers.close();
  }

  #metadata() {
    const metadata = new grpc.Metadata();
    if (this.#credentials) metadata.set('authorization', `Bearer ${this.#credentials.read().token}`);
    return metadata;
  }
}

const timeLimit = () => ({ deadline: Date.now() + CALL_TIMEOUT_MS });

exports.Connection = Connection;
