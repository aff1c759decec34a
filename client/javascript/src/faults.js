// For the command: turns what would end the process into a fault of one attempt, so that the others
// can finish.
'use strict';

const { syncBuiltinESMExports } = require('node:module');
const { currentAttempt } = require('./attempt.js');

/** @typedef {(kind: string, reason: unknown) => void} OnFault */

/** What `process.exit` throws in a handler. */
class ProcessExit extends Error {
  name = 'ProcessExit';
}

/** @type {{ cause: unknown } | undefined} The uncaught exception whose listeners are being called. */
let beingHandled;

/**
 * Errors for which the application has its own listener are left to that.
 * @param {OnFault} onFault
 */
function catchStrayErrors(onFault) {
  /** @type {OnFault} */
  const report = (kind, reason) => {
    if (!(reason instanceof ProcessExit)) onFault(kind, reason);
  };
  process.on('unhandledRejection', (reason) => {
    const applicationListens = process.listenerCount('unhandledRejection') > 1;
    if (!applicationListens) report('unhandled promise rejection', reason);
  });
  // The listener is added only when it is needed. Error reporters such as Sentry leave the process
  // running if they see another listener, and then nobody would act.
  process.on('uncaughtExceptionMonitor', (cause) => {
    beingHandled = { cause };
    process.nextTick(() => {
      beingHandled = undefined;
    });
    if (process.listenerCount('uncaughtException')) return;
    process.once('uncaughtException', (error) => report('uncaught exception', error));
  });
}

/**
 * Makes `process.exit` throw in code that a handler started. Call this before loading the handlers.
 * @param {OnFault} onFault
 */
function interceptExit(onFault) {
  const exit = process.exit;
  /** @param {Parameters<typeof exit>} args */
  const intercepted = (...args) => {
    if (!currentAttempt.getStore()) return exit.apply(process, args);
    const message = `the handler called process.exit(${args[0] ?? ''}); it must return or throw instead`;
    const error = new ProcessExit(message, beingHandled);
    if (Number.isInteger(args[0])) process.exitCode ||= args[0];
    onFault('process.exit', error);
    if (!beingHandled) throw error; // An exception from such a listener would end the process.
  };
  process.exit = /** @type {typeof exit} */ (intercepted);
  syncBuiltinESMExports();
}

module.exports = { catchStrayErrors, interceptExit };
