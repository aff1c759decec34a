// The gRPC services and error details. `make proto` generates api.json, which a bundler can include.
'use strict';

const grpc = require('@grpc/grpc-js');
const loader = require('@grpc/proto-loader');
const { toMillis } = require('./clock.js');

/** @import { ProtoGrpcType } from '#proto/../../worker' */

const OPTIONS = { longs: String, enums: String, defaults: true, oneofs: true };

/** @type {any} */
const definition = loader.fromJSON(/** @type {any} */ (require('./api.json')), OPTIONS);
/** @type {unknown} */
const packages = grpc.loadPackageDefinition(definition);
const { LogService, RunService, WorkerService } = /** @type {ProtoGrpcType} */ (packages).tocsin.v1;

/**
 * Returns an error's detail of one type, or null if it has no readable one.
 * @param {grpc.Metadata | undefined} metadata
 * @param {string} type
 */
function detail(metadata, type) {
  const [encoded] = metadata?.get('grpc-status-details-bin') ?? [];
  if (!encoded) return null;
  try {
    for (const { type_url: url, value } of definition['google.rpc.Status'].deserialize(encoded).details) {
      if (url.endsWith(`/${type}`)) return definition[type].deserialize(value);
    }
  } catch {
    // A proxy may have sent other details.
  }
  return null;
}

/**
 * Returns the delay that an error asks for, or null.
 * @param {grpc.Metadata | undefined} metadata
 */
function retryDelayMs(metadata) {
  const delay = detail(metadata, 'google.rpc.RetryInfo')?.retry_delay;
  return delay ? toMillis(delay) : null;
}

/** @type {(metadata: grpc.Metadata | undefined) => string | undefined} */
const errorReason = (metadata) => detail(metadata, 'google.rpc.ErrorInfo')?.reason;

module.exports = { LogService, RunService, WorkerService, errorReason, retryDelayMs };
