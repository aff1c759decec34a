// Copies what handlers print to their runs' logs. The process's own output is unchanged.
'use strict';

/** @typedef {() => import('./run-log.js').RunLog | null} CurrentLog */

/**
 * Returns a function that ends the capture.
 * @param {CurrentLog} currentLog
 */
function captureOutput(currentLog) {
  const restoreOutput = wrap(process.stdout, currentLog);
  const restoreErrors = wrap(process.stderr, currentLog);
  return () => {
    restoreOutput();
    restoreErrors();
  };
}

/** @type {(stream: NodeJS.WriteStream, currentLog: CurrentLog) => () => void} */
function wrap(stream, currentLog) {
  const original = stream.write;
  /** @type {(data: string | Uint8Array, ...rest: any[]) => boolean} */
  const write = (data, ...rest) => {
    const hasRoom = original.call(stream, data, ...rest);
    const encoding = Buffer.isEncoding(rest[0]) ? rest[0] : 'utf8';
    currentLog()?.write(typeof data === 'string' ? Buffer.from(data, encoding) : Buffer.from(data));
    return hasRoom;
  };
  stream.write = write;
  return () => {
    if (stream.write === write) stream.write = original; // A later wrapper must stay in place.
  };
}

module.exports = { captureOutput };
