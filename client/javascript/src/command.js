// The tocsin-worker command. It owns its process: the signals, uncaught errors and exit code.
'use strict';

const { pathToFileURL } = require('node:url');
const { parseArgs } = require('node:util');
const { version } = require('../package.json');
const { currentAttempt } = require('./attempt.js');
const { now } = require('./clock.js');
const { catchStrayErrors, interceptExit } = require('./faults.js');
const { configure, parseDrainTimeout, slotCount, splitAddresses } = require('./options.js');
const { describe } = require('./outcomes.js');
const { Worker } = require('./worker.js');

const USAGE = `Usage: tocsin-worker [OPTIONS]
  --handlers FILE            A module that exports the handlers. Default: handlers.mjs.
  --endpoints HOST:PORT,...  API addresses. Default: $TOCSIN_ENDPOINTS, or those of the credential file.
  --credentials FILE         For a secured cluster. Default: $TOCSIN_CREDENTIALS.
  --queue NAME               A queue to serve; repeatable. Default: default.
  --slots N                  Attempts to run at once, 1 to 10000. Default: 4.
  --max-stuck N              Drain and exit with 1 when this many slots are stuck, or never. Default: all.
  --drain-timeout DURATION   Stop handlers this long after SIGTERM, 0s to 30d. Default: $TOCSIN_DRAIN_TIMEOUT, or no limit.
                             It also applies after an uncaught error, where the default is 5m.
  --no-capture-output        Leave what handlers print out of the run logs.
  --version, --help`;

const SAME_SIGNAL_MS = 100; // a wrapper such as npm can deliver one signal twice

/** @param {string[]} args */
async function main(args) {
  /** @type {import('./faults.js').OnFault} */
  const onFault = (kind, reason) => worker.onFault(kind, reason);
  interceptExit(onFault);
  const config = await parse(args).catch((error) => {
    console.error(`error: ${error.message}\n\n${USAGE}`);
    return process.exit(2);
  });
  const worker = new Worker(config);
  drainOnSignals(worker, config.drainTimeoutMs);
  catchStrayErrors(onFault);
  // As an uncaught error, this would be printed, and so would cause the next one.
  process.stdout.on('error', (error) => worker.fail(`cannot write to standard output: ${error.message}`));
  await worker.run().catch((error) => {
    console.error(`error: ${error.message}`);
    process.exitCode ||= 1;
  });
  process.exit(); // Stuck handlers and their open connections must not keep the process.
}

/** @param {string[]} args */
async function parse(args) {
  const { values } = parseArgs({
    args,
    options: {
      handlers: { type: 'string', default: 'handlers.mjs' },
      endpoints: { type: 'string', default: process.env.TOCSIN_ENDPOINTS ?? '' },
      credentials: { type: 'string', default: process.env.TOCSIN_CREDENTIALS ?? '' },
      queue: { type: 'string', multiple: true },
      slots: { type: 'string', default: '4' },
      'max-stuck': { type: 'string', default: '10000' },
      'drain-timeout': { type: 'string', default: process.env.TOCSIN_DRAIN_TIMEOUT ?? '' },
      'no-capture-output': { type: 'boolean' },
      version: { type: 'boolean' },
      help: { type: 'boolean' },
    },
  });
  if (values.help || values.version) {
    console.log(values.help ? USAGE : version);
    process.exit(0);
  }
  if (!values.endpoints && !values.credentials) throw new Error('give --endpoints or --credentials');
  const options = {
    endpoints: splitAddresses(values.endpoints),
    credentials: values.credentials,
    queues: values.queue,
    slots: slotCount('--slots', Number(values.slots)),
    maxStuck: parseMaxStuck(values['max-stuck']),
    drainTimeoutMs: parseDrainTimeout(values['drain-timeout']),
    captureOutput: !values['no-capture-output'],
    onEvent: print,
    handlers: await loadHandlers(values.handlers),
  };
  return configure(options);
}

/** @type {(text: string) => number | 'never'} */
function parseMaxStuck(text) {
  return text === 'never' ? text : slotCount('--max-stuck', Number(text));
}

/** @param {string} file */
async function loadHandlers(file) {
  const loaded = await import(pathToFileURL(file).href).catch((cause) => {
    const advice = cause?.code === 'ERR_UNKNOWN_FILE_EXTENSION' ? '; compile it, or run node with --import tsx' : '';
    throw new Error(`cannot load ${file}${advice}\n${describe(cause).traceback}`);
  });
  const exported = { ...loaded.default, ...loaded }; // CommonJS exports are in `default`.
  delete exported.default;
  delete exported['module.exports'];
  if (Object.values(exported).some((value) => typeof value === 'function')) return exported;
  throw new Error(`${file} exports no named function`);
}

/**
 * Prints outside any attempt, so that the event stays out of the run logs.
 * @param {import('./types.js').WorkerEvent} event
 */
function print(event) {
  currentAttempt.run(undefined, () => process.stdout.write(`${JSON.stringify(event)}\n`));
}

/**
 * The first signal drains the worker, and a second stops its handlers.
 * @type {(worker: Worker, timeoutMs: number) => void}
 */
function drainOnSignals(worker, timeoutMs) {
  let firstAt = Infinity;
  for (const signal of ['SIGTERM', 'SIGINT']) {
    process.on(signal, () => {
      firstAt = Math.min(firstAt, now());
      worker.drain(signal, now() - firstAt > SAME_SIGNAL_MS ? 0 : timeoutMs);
    });
  }
}

module.exports = { main };
