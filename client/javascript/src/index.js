// The package's public interface, which types.d.ts documents.
'use strict';

const { configure, drainTimeout } = require('./options.js');
const { Worker } = require('./worker.js');

/** @type {typeof import('./types.js').startWorker} */
const startWorker = (options) => {
  const config = configure(options);
  const worker = new Worker(config);
  const done = worker.run();
  const ended = done.catch(() => {}); // An unhandled rejection would end the service.
  return {
    done,
    async stop({ drainTimeoutMs = config.drainTimeoutMs } = {}) {
      worker.drain('stopped by the application', drainTimeout(drainTimeoutMs));
      await ended;
    },
  };
};

module.exports = { startWorker };
